#!/usr/bin/env bash
# Checks, under the packaged unit, that the backends of docs/start/install.md are isolated and that ordinary
# programs work in them, also after a reload of the drone. See nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
isolate debian-root "" "$@"

# within KEY COMMANDS
within() { cli keys exec "$1" -- bash -ec "${2@Q}"; }
# probe HOST:PORT: a command that prints whether a connection succeeds.
probe() { echo "timeout 2 bash -c ': </dev/tcp/${1/://}' 2>/dev/null && echo open || echo closed"; }
field() { cli connect --key "$1" --json | jq -r ".$2"; }
start_on() { only_on "$1" cli connect --key "$2" --template app --wait; }
key_served() { through "$1" "$(field "$2" url)" | grep -Po '^key=\K\S+'; }
has_two_drones() { [ "$(ready_drones | wc -l)" -eq 2 ]; }

check_isolation() {
    local key address
    for key in ann bob eve; do
        check "both proxies reach $key" "$(key_served 1 "$key") $(key_served 2 "$key")" "$key $key"
        check "its temporary files are its own" \
            "$(within "$key" 'cat {/tmp,/var/tmp,/dev/shm}/owner' | xargs)" "$key $key $key"
    done
    for key in bob eve; do
        address=$(field "$key" address)
        check "a stranger does not reach $key" "$(bash -c "$(probe "$address")")" closed
        check "nor does ann" "$(within ann "$(probe "$address")")" closed
    done
    check "ann reaches both proxies, but not the controller" \
        "$(for address in 10.0.0.{1:443,2:443,1:7101}; do within ann "$(probe "$address")"; done | xargs)" \
        "open open closed"
}

for m in 1 2; do new_machine "$m"; done
SECONDS=0
follow 1 start/install "Form the cluster"
joins 2 "$(cli join-tokens create --roles drone,proxy)"
wait_until "$WAIT_S" has_two_drones || fail "the drones are not ready: $(cli drones list)"
cp "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
jq --null-input --arg script 'echo "$SESSION_BACKEND_KEY" | tee -a {/tmp,/var/tmp,/dev/shm}/owner
    exec /usr/share/holdfast/demo-backend.pl' '{executable: {command: ["bash", "-c", $script]}, files: true}' \
    >"$work/shared/app.json"
quietly cli templates put app /mnt/shared/app.json

step "Two keys on the first machine, and one on the machine that has joined"
for key in ann bob; do start_on dr-one "$key"; done
start_on dr-two eve
check_isolation
check "the machine's sockets are hidden" "$(within ann 'find /run -type s ! -path "$HOLDFAST_SOCKET"')" ""
check "a backend has no capability" "$(within ann 'grep CapPrm /proc/self/status' | cut -f2)" 0000000000000000

step "Ordinary programs"
within ann 'perl -e "my (\$path, \$how) = (q(.), chr(0) x 24); syscall(437, -100, \$path, \$how, 24) >= 0 or die \$!"'
ok "openat2 works"
check "a directory can be setgid" "$(within ann 'mkdir -m 2775 shared; stat -c %a shared')" 2775
within ann 'setarch --addr-no-randomize true'
ok "a debugger can turn off address randomisation"
check "it has terminals of its own" "$(within ann 'script --quiet --command tty /dev/null' | tr -d '\r')" /dev/pts/0

step "The drone is reloaded, and the machine's firewall is flushed"
backend=$(field ann backend_id)
on 1 'systemctl reload holdfast-drone'
eventually 1 "the next drone adopts the backends" 'journalctl --unit holdfast-drone --grep adopted'
on 1 'nft flush ruleset'
eventually 1 "the rules are back" 'nft list tables | grep hfnet'
healthy 1
quietly only_on dr-one cli keys restart bob
check_isolation

step "Isolation is turned off, and on again"
show 1 'holdfast machines isolate-backends --off'
healthy 1
quietly only_on dr-two cli keys restart eve
check "a stranger reaches eve's next backend" "$(bash -c "$(probe "$(field eve address)")")" open
follow 1 operating/isolation "Turn it on"
healthy 1
check "that backend is still served" "$(key_served 1 eve)" eve
quietly only_on dr-two cli keys restart eve
check_isolation
check "ann's backend has kept running" "$(field ann backend_id)" "$backend"

step "A machine that leaves"
quietly on 2 'holdfast leave'
eventually 2 "no link and no rule is left" '[ -z "$(nft list tables)" ] && [ "$(ip -oneline link | wc -l)" -eq 2 ]'
step "All checks hold."
