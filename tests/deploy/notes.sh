# shellcheck shell=bash
# Clients that keep writing to the key `notes` of docs/start/install.md. To be sourced after installed.sh.
# shellcheck disable=SC2154 # nspawn.sh sets $work

readonly WRITERS=16

# start_writers: writes through all three proxies to the URL in /mnt/shared/url. Sets $url.
start_writers() {
    cp "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
    url=$(cat "$work/shared/url")
    use_proxies 1 2 3
    : >"$work/writes"
    python3 tests/deploy/writers.py "$WRITERS" "$url" "$work/proxy-ca.pem" "$work/proxies" >>"$work/writes" 2>"$work/failures" &
    writers=$!
}

stop_writers() {
    kill "$writers"
    wait "$writers" || true
}

acknowledged() { wc -l <"$work/writes"; }
has_acknowledged() { [ "$(acknowledged)" -ge "$1" ]; }
await_writes() {
    wait_until "$WAIT_S" has_acknowledged $(($(acknowledged) + 10 * WRITERS)) || fail "writes fail: $(tail -n 3 "$work/failures")"
}

# check_notes PROXY
check_notes() {
    local written
    written=$(head -n "$(acknowledged)" "$work/writes" && echo milk)
    through "$1" "$url" | sort >"$work/notes"
    check "the key has all $(wc -l <<<"$written") acknowledged writes" "$(sort <<<"$written" | comm -23 - "$work/notes")" ""
    check "it has no write twice" "$(uniq -d "$work/notes")" ""
}
