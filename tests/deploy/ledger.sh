# shellcheck shell=bash
# A client that keeps writing to the kept key `ledger`, which has files. To be sourced after installed.sh.
# shellcheck disable=SC2154 # nspawn.sh sets $work

readonly BACKEND=/mnt/shared/ledger-backend.pl

# keep_ledger: creates the key, and sets $key_url.
keep_ledger() {
    cp tests/deploy/ledger-backend.pl "$work/shared/"
    cli templates put ledger - "<<<'{\"executable\": {\"command\": [\"$BACKEND\"]}, \"files\": true, \"ttl_ms\": 20000}'" >/dev/null
    quietly cli keys keep ledger --template ledger
    key_url=$(new_key_url)
}
new_key_url() { cli keys url ledger --template ledger --ttl 1d --json | jq -r .key_url; }

# request PROXY PATH [OPTION...]: to the key URL of the kept key.
request() {
    curl -fsS --max-time 60 --cacert "$work/proxy-ca.pem" --connect-to "::10.0.0.$1:" "${@:3}" "${key_url/\/\?//$2?}"
}

# Each line of $work/writes is `NUMBER token=TOKEN`, or `NUMBER failed: WHY`. No request is repeated.
send_writes() {
    local number=0 proxies response
    while sleep 0.2; do
        number=$((number + 1))
        read -ra proxies <"$work/proxies"
        response=$(request "${proxies[number % ${#proxies[@]}]}" "$number" --request POST 2>&1) || response="failed: $response"
        echo "$number $response" >>"$work/writes"
    done
}
acknowledged() { grep -c ' token=' "$work/writes" || true; }
has_acknowledged() { [ "$(acknowledged)" -ge "$1" ]; }
await_writes() {
    wait_until "$WAIT_S" has_acknowledged $(($(acknowledged) + 6)) || fail "writes fail: $(tail -n 3 "$work/writes")"
}

# check_ledger PROXY
check_ledger() {
    local written
    written=$(awk '/ token=/ { print $1 }' "$work/writes" | sort)
    request "$1" "" | sort >"$work/ledger"
    check "the key's file has all $(wc -l <<<"$written") acknowledged writes" "$(comm -23 - "$work/ledger" <<<"$written")" ""
    check "it has no write twice" "$(uniq -d "$work/ledger")" ""
    sed -n 's/.* token=//p' "$work/writes" | sort --check --numeric-sort || fail "a fencing token has gone down"
}

# await_proxy NUMBER
await_proxy() { wait_until "$WAIT_S" request "$1" "" --output /dev/null 2>"$work/why" || fail "proxy $1: $(tail -n 1 "$work/why")"; }
