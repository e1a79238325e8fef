#!/usr/bin/env bash
# Brings a cluster with the built-in store back as docs/operating/backup.md says: from one of its three machines, with all three,
# and, after a rehearsal, from nothing but the saved settings and the backup on S3.
# See nspawn.sh for the machines.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh

[ -x target/debug/test-s3 ] || fail "test-s3 is missing. Run: cargo build --bin test-s3"
isolate debian-root "" "$@"

gets_url() { url=$(cli connect --key "$1" --template notes --key-url 1d --wait --json 2>"$work/why" | jq -er .key_url); }
await_key() { wait_until "$WAIT_S" gets_url "$1" || fail "$1 does not start: $(cat "$work/why")"; }
# write KEY TEXT
write() { await_key "$1" && quietly through 1 "$url" --data "$2"; }
notes() { await_key "$1" && through 1 "$url" | tail -n +2 | xargs; }
is_saved() { [ "$(cli files show "$1" --json | jq -r .state)" = saved ]; }
# visit KEY TEXT: writes, ends the backend, and waits for its final save.
visit() {
    write "$1" "$2"
    quietly cli backends terminate "$(cli keys show "$1" --json | jq -r .backend)"
    wait_until "$WAIT_S" is_saved "$1" || fail "$1 is not saved"
}
back_up() { on "$1" 'systemctl start holdfast-backup'; }
# No timer may add a write to the backup.
stop_timers() { for m in 1 2 3; do on "$m" 'systemctl stop holdfast-backup.timer holdfast-backup.service'; done; }

: >"$work/s3.env"
env -u HOLDFAST_TEST_S3 TMPDIR="$work" target/debug/test-s3 --listen 10.0.0.254:9000 >>"$work/s3.env" &
wait_until "$WAIT_S" grep -q ^HOLDFAST_FILES_STORE= "$work/s3.env" || fail "test-s3 has not started"
backup=$(sed -n 's/^HOLDFAST_FILES_STORE=//p' "$work/s3.env")
aws=$(grep ^AWS_ "$work/s3.env" | xargs)

for m in 1 2 3; do new_machine "$m"; done
SECONDS=0
# The lease shortens the wait after each restore.
flags="--files-backup $backup --lease renew=3s,soft=12s,hard=15s,expiry=20s"
EDIT="s|.*|$aws & $flags|" follow 1 start/install "Form the cluster"
said 'holdfast machines save-settings'
token=$(token_said)
follow 1 operating/backup "Back up"
cp -p "$work/1/root/machine.tar" "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
for m in 2 3; do joins "$m" "$token"; done
stop_timers
quietly cli templates put notes - "<<<'{\"executable\": {\"command\": [\"/usr/share/holdfast/demo-backend.pl\"]}, \"files\": true}'"
for key in on-copy in-backup on-drone running behind deleted; do only_on dr-two visit "$key" milk; done
quietly cli files save in-backup --name good
back_up 3
only_on dr-two visit on-copy eggs
await_three_copies

step "A rehearsal beside the running cluster"
show 1 'holdfast restore --rehearse'
said '6 would come back, 0 would go back, 0 would be missing'
healthy 1

step "The first machine's copy falls behind, and the other two machines are lost"
# shellcheck disable=SC2016 # the machine's shell expands it
on 1 'nsenter --mount --target "$(systemctl show -P MainPID holdfast-controller@1)" mount -o remount,bind,ro /var/lib/holdfast/files-1'
only_on dr-two visit in-backup eggs
quietly cli files delete deleted --yes
back_up 2
only_on dr-two visit behind eggs
only_on dr-one visit on-drone eggs
only_on dr-one write running eggs
for m in 2 3; do crash "$m"; done
eventually 1 "the cluster has no leader" '! holdfast cluster ready --timeout 1s --controller https://10.0.0.1:7101 --ca /etc/holdfast/ca.pem'
follow 1 operating/backup Restore && fail "it has not asked whether the others are off"
said '10.0.0.2, 10.0.0.3'
EDIT='s/$/ --yes/' follow 1 operating/backup Restore && fail "a loss was accepted without consent"
said '\nbehind '
EDIT='s/$/ --yes --accept-loss/' follow 1 operating/backup Restore
for key in on-copy in-backup on-drone running; do check "$key has every write" "$(notes "$key")" "milk eggs"; done
check "behind has gone back" "$(notes behind)" milk
check "deleted stays deleted" "$(cli files show deleted --json | jq -r .state)" deleted
token=$(cli join-tokens create --roles controller,drone,proxy --controllers 2)
for m in 2 3; do
    destroy "$m"
    new_machine "$m"
    joins "$m" "$token"
done
await_three_copies
for m in 1 2 3; do back_up "$m"; done
ok "each machine's unit continues the backup"
healthy 1

step "A restore with all three machines"
write on-copy bread
show 1 'holdfast restore --yes' && fail "a cluster that works was restored"
on 1 'systemctl stop holdfast-controller@1'
restore_with "" 2 3
check "nothing is lost" "$(notes on-copy)" "milk eggs bread"
healthy 1

step "All three machines are lost"
stop_timers
back_up 2
write on-copy butter
for m in 1 2 3; do crash "$m"; done
destroy 1
new_machine 1
cp "$work/machine.tar" "$work/1/root/"
follow 1 operating/backup "Rehearse a restore"
said 'The backup is usable'
check "the rehearsal has installed nothing" "$(on 1 'find /etc/holdfast -name machine.json')" ""
check "the rehearsal has cleaned up" "$(on 1 'find /tmp -maxdepth 1 -name "holdfast-rehearsal-*"')" ""
# A new machine does not know the longest ttl, which is the expiry of the lease above.
EDIT='s/$/ --yes --accept-loss --quarantine 20s/' follow 1 operating/backup Restore 2
check "the key has what it had at the last backup" "$(notes on-copy)" "milk eggs bread"
show 1 'holdfast files history in-backup; holdfast files restore in-backup --save good --restart'
check "the checkpoint has come through three restores" "$(notes in-backup)" milk
write on-copy jam
back_up 1
check "the new cluster's backup has its writes" \
    "$(on 1 "$aws holdfast files export on-copy --files-store $backup | tar -xO" | xargs)" "milk eggs bread jam"
show 1 "$aws holdfast files generations $backup"
healthy 1
step "All checks hold."
