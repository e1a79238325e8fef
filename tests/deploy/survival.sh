#!/usr/bin/env bash
# Runs the commands of docs/start/install.md, and prints their transcript. Then it destroys each of the three machines in turn, with
# the key on it and under 16 writers, and replaces it. See nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
. tests/deploy/notes.sh
isolate debian-root "" "$@"

# From installed packages to the first acknowledged write.
readonly COMMANDS_MAX=6 FIRST_WRITE_MS_MAX=30000
# From the death of the key's machine to the next response. The key's ttl is 6 s.
readonly OUTAGE_MS_MAX=7000

# transcribe NUMBER COMMANDS [EPILOGUE]: prints and runs a block, and counts its lines.
transcribe() {
    local line
    while read -r line; do
        [[ $line =~ ^(holdfast|url=\$\(holdfast|curl)\  && $line != *'>'* ]] || fail "this may edit a file: $line"
        printf '  %s$ %s\n' "${HOST_NAMES[$1]}" "$line"
        commands=$((commands + 1))
    done <<<"$2"
    show "$1" "$2; ${3:-}"
}

for m in 1 2 3; do new_machine "$m"; done
SECONDS=0

step "From installed packages to a key that survives its machine"
commands=0
started_ms=$(now_ms)
transcribe 1 "$(block start/install "Form the cluster")"
token=$(token_said)
for m in 2 3; do transcribe "$m" "$(block start/install "Form the cluster" 2 | sed "s|TOKEN|$token|")"; done
transcribe 1 "$(block start/install "A key that survives its machine")" 'echo "$url" >/mnt/shared/url'
took_ms=$(($(now_ms) - started_ms))
said 'key=notes backend='
note "$commands commands, no file edited, $took_ms ms"
((commands <= COMMANDS_MAX && took_ms <= FIRST_WRITE_MS_MAX)) || fail "the bar is $COMMANDS_MAX commands and $FIRST_WRITE_MS_MAX ms"
# The outages are measured with the shortest ttl, not the recommended one.
quietly on 1 'holdfast templates new -- /usr/share/holdfast/demo-backend.pl |
    sed "s/^ttl_ms = .*/ttl_ms = 6000/" | holdfast templates put notes -'
quietly cli keys restart notes
await_three_copies
healthy
start_writers

outages=()
for m in 1 2 3; do
    admin=$((m % 3 + 1))
    move_key notes "dr-${HOST_NAMES[m]}"
    step "${HOST_NAMES[m]} is destroyed, with the key. The leader is member $(cli cluster status --json | jq .leader)"
    use_proxies "$admin" $((admin % 3 + 1))
    await_writes
    started_ms=$(now_ms)
    crash "$m"
    through "$admin" "$url" --output "$work/response" || fail "the URL does not respond"
    outages+=($(($(now_ms) - started_ms)))
    ok "the URL responds after ${outages[-1]} ms: $(head -n 1 "$work/response")"
    await_writes
    check_notes "$admin"

    replace "$m"
    said '3 controllers'
    await_three_copies
    healthy "$m"
    use_proxies 1 2 3
    await_writes
    check_notes "$m"
done

stop_writers
check_notes 1
note "$(wc -l <"$work/failures") writes were not acknowledged"
for took_ms in "${outages[@]}"; do
    ((took_ms <= OUTAGE_MS_MAX)) || fail "the URL has responded after ${outages[*]} ms; the bar is $OUTAGE_MS_MAX"
done
step "All checks hold. The URL has responded after ${outages[*]} ms."
