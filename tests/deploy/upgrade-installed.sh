#!/usr/bin/env bash
# Upgrades the three machines that `init` and `join` of the last release have set up, under 16 writers and a
# held lock. Then it changes their settings, deploys code, and destroys a machine. See released.sh for the
# release, and nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
. tests/deploy/notes.sh
. tests/deploy/released.sh
isolate debian-root "" "$@"

backend() { cli keys show notes --json | jq -r .backend; }
machine_of_key() { for m in 1 2 3; do [ "$(key_drone notes)" != "dr-${HOST_NAMES[m]}" ] || echo "$m"; done; }

check_isolated() {
    local address
    address=$(cli connect --key notes --json | jq -r .address)
    curl -s --noproxy "*" --max-time 2 "http://$address" >/dev/null && fail "a stranger reaches the backend at $address"
    ok "a stranger does not reach the backend"
}

# undisturbed PROXY
undisturbed() {
    await_writes
    check_notes "$1"
    check "the first backend still serves" "$(backend)" "$first"
    check "the lock is still held by the released program" "$(on 1 'systemctl is-active holder')" active
}

package_released "$work/released.deb"
for m in 1 2 3; do HOLDFAST_DEB=$work/released.deb new_machine "$m"; done
SECONDS=0

manual=../${work#"$PWD"/}/released/docs/start/install
follow 1 "$manual" "Form the cluster"
token=$(token_said)
for m in 2 3; do EDIT="s|TOKEN|$token|" follow "$m" "$manual" "Form the cluster" 2; done
EDIT='$a echo "$url" >/mnt/shared/url' follow 1 "$manual" "A key that survives its machine"
on 1 'holdfast --version' | grep -q "$RELEASED" || fail "the cluster does not run version $RELEASED_VERSION"
await_three_copies
healthy
first=$(backend)
quietly on 1 'systemd-run --unit holder holdfast run --key report -- sleep infinity'
start_writers
undisturbed 1
check_isolated

quietly cli snapshot save before.backup
for m in 1 2 3; do cp "${HOLDFAST_DEB:-target/holdfast.deb}" "$work/$m/root/holdfast.deb"; done
for m in 2 1 3; do
    follow "$m" operating/upgrade "Upgrade a cluster"
    healthy "$m"
    undisturbed "$m"
done
eventually 1 "the controllers' states agree" 'holdfast cluster status | grep -w agree'
follow 1 operating/upgrade "Upgrade a cluster" 2
healthy
undisturbed 1
note "$(wc -l <"$work/failures") writes were not acknowledged"
check_isolated
check "no write was refused, or answered with an error" "$(grep -E 'ConnectionRefused|HTTPException' "$work/failures")" ""
for m in 1 2 3; do quietly on "$m" 'systemctl start holdfast-backup'; done
ok "the hourly backups still work"

step "Isolation, which the release's init has turned on, is turned off and on again"
show 1 'holdfast machines isolate-backends --off'
healthy
follow 1 operating/isolation "Turn it on"
healthy
undisturbed 1

step "The next backend is isolated, and has code"
on 1 'mkdir code; cp /usr/share/holdfast/demo-backend.pl code/'
echo '{"executable": {"command": ["/run/holdfast-code/demo-backend.pl"]}, "files": true, "ttl_ms": 6000}' >"$work/shared/notes.json"
show 1 'holdfast templates deploy notes /mnt/shared/notes.json --code code'
await_writes
check_notes 1
check_isolated
show 1 'holdfast doctor'

lost=$(machine_of_key)
admin=$((lost % 3 + 1))
step "${HOST_NAMES[lost]} is destroyed, with the key"
use_proxies "$admin" $((admin % 3 + 1))
crash "$lost"
await_writes
check_notes "$admin"
replace "$lost"
await_three_copies
healthy "$lost"
stop_writers
check_notes "$lost"
step "All checks hold."
