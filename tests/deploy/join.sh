#!/usr/bin/env bash
# Forms a cluster as docs/start/install.md says, and puts it through docs/operating/machines.md while a client writes to a kept key
# with files. No backend may end but with its machine, and no acknowledged write may be lost. See nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
. tests/deploy/ledger.sh
isolate debian-root "" "$@"

readonly LIFETIME_S=60

# kill_at NUMBER COMMAND FILE: kills the command as soon as it has made that file.
kill_at() {
    local code=0
    on "$1" "$2 &>killed.log & until [ -e $3 ]; do kill -0 \$!; sleep 0.005; done; kill -KILL \$!; wait \$! 2>/dev/null" || code=$?
    [ "$code" -eq 137 ] || fail "it has ended by itself before $3: $(on "$1" 'cat killed.log')"
    ok "killed at $3"
}

# kill_at_each_stage NUMBER COMMAND: each run gets further than the last.
kill_at_each_stage() {
    local file
    for file in /etc/holdfast/{machine.json,controller-1.env} \
        /etc/systemd/system/multi-user.target.wants/holdfast-{controller@1,proxy,drone}.service; do
        kill_at "$1" "$2" "$file"
    done
}

# DRONE ID FENCING_TOKEN of each backend that is ready.
backends() { cli backends list --json | jq -r '.[] | select(.status == "ready") | "\(.drone) \(.id) \(.fencing_token)"' | sort; }

# begin TITLE: gives every drone a backend, and notes what is running.
begin() {
    local drone
    step "$1"
    for drone in $(comm -23 <(ready_drones) <(backends | grep -v " $(cli keys show ledger --json | jq -r .backend) " | cut -d' ' -f1 | uniq)); do
        only_on "$drone" cli connect --wait -- "$BACKEND"
    done
    await_writes
    running=$(backends)
    [ "$(cut -d' ' -f1 <<<"$running" | uniq)" = "$(ready_drones)" ] || fail "not every drone has a backend: $running"
    writes_before=$(wc -l <"$work/writes")
}

# finish [DRONE]: since `begin`, only that drone's backends have ended. Requests may fail only if the kept key was among them.
finish() {
    local failed
    healthy "$admin"
    await_writes
    check "no backend has ended${1:+ but those of $1}" "$(comm -23 - <(backends) <<<"$running" | grep -v "^${1:-} ")" ""
    failed=$(tail -n +$((writes_before + 1)) "$work/writes" | grep failed) || true
    if [ "$(tail -n +"$writes_before" "$work/writes" | grep -o 'token=.*' | uniq | wc -l)" -eq 1 ]; then
        check "no request has failed" "$failed" ""
    else
        note "the key has moved to $(key_drone ledger); failed requests: ${failed:-none}"
    fi
    check_ledger "$(cut -d' ' -f1 "$work/proxies")"
}

# certificate NUMBER PORT: the one that is served there. The peer port shows it before it refuses the client.
certificate() {
    { openssl s_client -connect "10.0.0.$1:$2" -servername connect.example.net </dev/null 2>/dev/null || true; } | openssl x509
}
has_expired() { ! openssl x509 -noout -checkend 0 -in "$1" >/dev/null; }
serves_valid() { certificate "$1" "$2" 2>/dev/null | openssl x509 -noout -checkend 0 &>/dev/null; }
await_expiry() {
    local file
    for file; do wait_until $((2 * LIFETIME_S)) has_expired "$file" || fail "$file has not expired"; done
}
# The runs of the programs of machines 1 to 3.
invocations() { for m in 1 2 3; do on "$m" 'systemctl show --property InvocationID holdfast-{controller@1,drone,proxy}'; done; }
# Without the certificates, which are renewed all the time.
settings() { on "$1" 'find /etc/holdfast /etc/systemd/system -type f ! -name "api.pem" ! -name "peer.pem" ! -name "proxy.pem" ! -name ".tmp*" -exec sha256sum {} + | sort'; }

mkdir -m 0700 "$work/shared/files"
for m in 1 2 3; do new_machine "$m"; done
SECONDS=0

EDIT="s/\$/ --certificate-lifetime ${LIFETIME_S}s/" follow 1 start/install "Form the cluster"
first_token=$(token_said)
for m in 2 3; do joins "$m" "$first_token"; done
for m in 1 2 3; do healthy "$m"; done
check "systemd finds no fault in the units" "$(on 1 'systemd-analyze verify /usr/lib/systemd/system/holdfast-*' 2>&1)" ""

cp "$work/1/etc/holdfast/proxy-ca.pem" "$work/"
keep_ledger
use_proxies 1 2 3
: >"$work/writes"
send_writes &
writer=$!
await_writes

begin "Who can read the secrets"
on 1 'find /etc/holdfast /var/lib/holdfast/{controller-1,files-1,backups} /var/lib/holdfast/drone -maxdepth 3 -type f | sort >/mnt/shared/secrets'
grep -q authority/api-ca-key.pem "$work/shared/secrets" || fail "the list of secrets lacks the CAs' keys"
grep -q /files-1/keys/ "$work/shared/secrets" || fail "the list of secrets lacks the controller's copy of the files"
readable='while read -r file; do head -c 1 "$file" >/dev/null 2>&1 && echo "$file"; done </mnt/shared/secrets | xargs'
only_on dr-one cli connect --key reader --wait -- sh -c "'{ id -un; $readable; env | grep =hf-; } >ledger; exec $BACKEND'"
check "a backend beside a controller reads only the CAs' certificates, and has no token" \
    "$(curl -fsS --cacert "$work/proxy-ca.pem" --connect-to ::10.0.0.1: "$(cli connect --key reader --json | jq -r .url)" | xargs)" \
    "holdfast-backend /etc/holdfast/ca.pem /etc/holdfast/proxy-ca.pem"
check "the proxy has a user of its own" "$(on 1 'stat -c %U "/proc/$(systemctl show --value --property MainPID holdfast-proxy)"')" holdfast-proxy
check "that user reads only those and its own key" "$(on 1 "runuser -u holdfast-proxy -- sh -c '$readable'")" \
    "/etc/holdfast/ca.pem /etc/holdfast/proxy-ca.pem /etc/holdfast/proxy/proxy.pem"

step "Backups"
for m in 1 2 3; do
    check "the timer of ${HOST_NAMES[m]} waits" "$(on "$m" 'systemctl is-active holdfast-backup.timer')" active
    on "$m" 'systemctl start holdfast-backup; holdfast snapshot inspect "$(ls /var/lib/holdfast/backups/* | tail -n 1)"' >/dev/null
    ok "its unit saves a sound backup"
done
follow 1 operating/backup "Back up"
cp -p "$work/1/root/machine.tar" "$work/"

step "A second init or join"
eventually 1 "the first machine's settings name all controllers" 'grep 10.0.0.2 /etc/holdfast/controllers && grep 10.0.0.3 /etc/holdfast/controllers'
before=$(settings 1 && invocations)
for command in "init --domain example.org" "join $first_token"; do
    show 1 "holdfast $command" && fail "it was accepted"
    said 'already part of a cluster'
done
check "it has changed no file and restarted nothing" "$(settings 1 && invocations)" "$before"

step "Certificates are renewed"
for m in 1 2 3; do for port in 443 7101 7201; do certificate "$m" "$port" >"$work/served-$m-$port.pem"; done; done
await_expiry "$work"/served-*.pem
for m in 1 2 3; do for port in 443 7101 7201; do serves_valid "$m" "$port" || fail "10.0.0.$m:$port has no valid certificate"; done; done
ok "all nine have expired, and valid ones are served"
check "nothing was restarted" "$(settings 1 && invocations)" "$before"
finish

move_key ledger dr-two
begin "A reload of the drone, with a bad setting and without"
drone_pid() { on 2 'systemctl show --value --property MainPID holdfast-drone'; }
before=$(drone_pid)
for setting in HOLDFAST_MAX_BACKENDS=many HOLDFAST_BACKEND_USR=nobody HOLDFAST_TOKEN=hf-wrong; do
    on 2 "echo $setting >>/etc/holdfast/drone.env"
    on 2 'systemctl reload holdfast-drone' 2>/dev/null && fail "the reload succeeds with $setting"
    on 2 'sed -i \$d /etc/holdfast/drone.env'
    check "with $setting it fails, and the drone stays" "$(drone_pid)" "$before"
done
on 2 'systemctl reload holdfast-drone'
eventually 2 "the next drone adopts the backends" 'journalctl --unit holdfast-drone --grep adopted'
finish

for m in 1 2 3; do
    admin=$((m % 3 + 1))
    move_key ledger "dr-${HOST_NAMES[m]}"
    cli cluster transfer-leader --to "$m" >/dev/null
    begin "${HOST_NAMES[m]} reboots, with the key and the leader"
    use_proxies "$admin" $((admin % 3 + 1))
    power_off "$m"
    power_on "$m"
    await_proxy "$m"
    eventually "$admin" "its drone is ready" "holdfast drones list | grep 'dr-${HOST_NAMES[m]} .* ready'"
    use_proxies 1 2 3
    finish "dr-${HOST_NAMES[m]}"
done

begin "An init that is killed can be run again"
new_machine 6
init="holdfast init --domain example.org --files-store file:///mnt/shared/files"
kill_at_each_stage 6 "$init"
show 6 "$init"
follow 6 start/install "A key that survives its machine"
said 'key=notes backend='
check "its files are in the store that it has named" "$(on 6 'holdfast files export notes --files-store file:///mnt/shared/files | tar -xO')" milk
show 6 'holdfast leave' && fail "the last controller has left"
show 6 'holdfast leave --force'

step "That machine joins as a proxy, and a fourth as a drone"
show 6 "holdfast join - <<<'$(cli join-tokens create --roles proxy)'"
await_proxy 6
new_machine 4
follow 1 operating/machines "Add a machine"
joins 4 "$(token_said)"
check "the drone's machine has no private key" "$(on 4 'grep -rl "PRIVATE KEY" /etc/holdfast || true')" ""
on 4 'holdfast tokens list' &>/dev/null && fail "its command line is an administrator's"
follow 1 operating/machines "Add a machine" 2
said 'four +10.0.0.4 +drone +- +ready'
use_proxies 1 2 3 6
finish

move_key ledger dr-four
begin "A controller's and a proxy's machine are off until their certificates have expired"
use_proxies 1 2
await_writes
for m in 3 6; do power_off "$m"; done
await_expiry "$work"/3/etc/holdfast/controller/{api,peer}.pem "$work"/{3,6}/etc/holdfast/proxy/proxy.pem
for m in 3 6; do power_on "$m"; done
for m in 3 6; do await_proxy "$m"; done
use_proxies 1 2 3 6
finish dr-three

begin "The drone leaves, with the key"
follow 4 operating/machines "Remove a machine"
check "nothing of Holdfast runs there" "$(on 4 'pgrep --list-name "holdfast|ledger" || true')" ""
check "no unit is enabled, and no setting is left" "$(on 4 'find /etc/holdfast /etc/systemd/system -mindepth 1 -path "*holdfast*" ! -type d')" ""
check "its tokens are revoked" "$(cli tokens list | grep machine/four/)" ""
finish dr-four

move_key ledger dr-three
cli cluster transfer-leader --to 3 >/dev/null
begin "three dies, with the key and the leader, and five replaces it"
use_proxies 1 2 6
crash 3
await_writes
ok "the key runs again, without an operator"
follow 1 operating/machines "Replace a dead machine"
token=$(token_said)
new_machine 5
kill_at_each_stage 5 "holdfast join $token"
joins 5 "$token"
said '3 controllers'
await_proxy 5
use_proxies 1 2 5 6
finish dr-three

move_key ledger dr-five
begin "A controller's machine leaves, with the key, and joins again"
use_proxies 1 2 6
follow 5 operating/machines "Remove a machine"
said '2 controllers'
joins 5 "$(cli join-tokens create --roles controller,drone,proxy)"
said '3 controllers'
finish dr-five

step "All machines are off until their certificates have expired"
on 2 'systemctl start holdfast-backup; cp -p "$(ls /var/lib/holdfast/backups/* | tail -n 1)" /mnt/shared/holdfast.backup'
await_writes
kill "$writer"
for m in 6 5 2 1; do crash "$m"; done
await_expiry "$work"/{1,2,5}/etc/holdfast/controller/{api,peer}.pem "$work/6/etc/holdfast/proxy/proxy.pem"
for m in 6 5 2 1; do power_on "$m"; done
await_proxy 6
healthy 1
check_ledger 6

step "A restore, on a new machine in the place of one"
last_token=$(request 6 last --request POST)
crash 1
destroy 1
new_machine 1
cp "$work/machine.tar" "$work/shared/holdfast.backup" "$work/1/root/"
restore_with "--settings machine.tar --quarantine 60s --backup holdfast.backup --accept-loss" 2 5
key_url=$(new_key_url)
for m in 1 2 5 6; do await_proxy "$m"; done
check_ledger 1
token=$(request 1 restored --request POST)
((${token#token=} > ${last_token#token=})) || fail "the new cluster's $token is not above the old one's $last_token"
healthy 1
on 1 'for unit in backup.timer renew; do systemctl is-active --quiet holdfast-$unit; done; systemctl start holdfast-backup'
ok "backups work again"
joins 4 "$(cli join-tokens create)"

for m in 6 1; do on "$m" 'apt-get purge -y holdfast >/dev/null'; done
check "the removal of the package stops its programs" "$(for m in 6 1; do on "$m" 'pgrep --list-name holdfast || true'; done)" ""
step "All checks hold."
