#!/usr/bin/env bash
# Brings a cluster with the built-in store back as docs/operating/machines.md says: first from one of its three machines, and then
# from nothing but --files-backup and the saved settings. See nspawn.sh for the machines.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
isolate debian-root "" "$@"

# A restore makes key URLs invalid.
gets_url() { url=$(cli connect --key notes --template notes --key-url 1d --wait --json 2>"$work/why" | jq -er .key_url); }
await_key() { wait_until "$WAIT_S" gets_url || fail "the key does not start: $(cat "$work/why")"; }
write() { quietly through 1 "$url" --data "$1"; }
notes() { through 1 "$url" | tail -n +2 | xargs; }
await_drone() { eventually 1 "its drone is connected" 'holdfast machines list | grep -E "^one .* (ready|failing) "'; }

for m in 1 2 3; do new_machine "$m"; done
SECONDS=0
on 1 'install -d -m 0700 -o holdfast /mnt/shared/backup'
# The lease shortens the wait after each restore.
flags="--files-backup file:///mnt/shared/backup --lease renew=3s,soft=12s,hard=15s,expiry=20s"
EDIT="s|\$| $flags|" follow 1 start/install "Form the cluster"
said 'hourly to file:///mnt/shared/backup'
token=$(token_said)
for m in 2 3; do joins "$m" "$token"; done
follow 1 start/install "A key that survives its machine"
cp "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
follow 1 operating/machines "Back up"
cp -p "$work/1/root/machine.tar" "$work/"
for m in 3 2 1; do on "$m" 'systemctl start holdfast-backup'; done
ok "each machine's unit writes the backup"

step "Two of three machines are lost"
move_key notes dr-two
await_key
write eggs
await_three_copies
for m in 2 3; do crash "$m"; done
follow 1 operating/machines Restore
# shellcheck disable=SC2016 # the machine's shell expands it
on 1 'cp "$(ls /var/lib/holdfast/backups/* | tail -n 1)" holdfast.backup'
follow 1 operating/machines Restore 4
await_drone
follow 1 operating/machines Restore 6 && fail "one copy of three was taken over without --accept-loss"
said accept-loss
follow 1 operating/machines Restore 7
follow 1 operating/machines Restore 9
await_key
check "the key has what the remaining copy had, also what is newer than the backup" "$(notes)" "milk eggs"
for m in 2 3; do cli machines remove "${HOST_NAMES[m]}" --yes; done
for m in 2 3; do EDIT="s/three/${HOST_NAMES[m]}/" follow 1 operating/machines Restore 10; done
token=$(cli join-tokens create --roles controller,drone,proxy --controllers 2)
for m in 2 3; do
    destroy "$m"
    new_machine "$m"
    joins "$m" "$token"
done
write bread
await_three_copies
healthy 1

step "All three machines are lost"
on 2 'systemctl start holdfast-backup'
# No timer may add the next write to the backup.
for m in 1 2 3; do on "$m" 'systemctl stop holdfast-backup.timer holdfast-backup.service'; done
write butter
for m in 1 2 3; do crash "$m"; done
destroy 1
new_machine 1
cp "$work/machine.tar" "$work/1/root/"
follow 1 operating/machines Restore 2
follow 1 operating/machines Restore 3
follow 1 operating/machines Restore 4
await_drone
follow 1 operating/machines Restore 8
follow 1 operating/machines Restore 9
await_key
check "the key has what it had at the last backup" "$(notes)" "milk eggs bread"
write jam
on 1 'systemctl start holdfast-backup'
check "the new cluster's backup has its writes" \
    "$(on 1 'holdfast files export notes --files-store file:///mnt/shared/backup | tar -xO' | xargs)" "milk eggs bread jam"
step "All checks hold."
