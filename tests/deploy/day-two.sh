#!/usr/bin/env bash
# The routine changes of docs/operating/machines.md and upgrade.md, while a client writes to a kept key with files. No acknowledged
# write may be lost, and no backend may end but with its machine. The first cluster has the built-in store and a backup in S3, and
# the second keeps its files in S3. See nspawn.sh for the machines.
# shellcheck disable=SC2016 # the machines' shells expand these
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
. tests/deploy/ledger.sh

[ -x target/debug/test-s3 ] || fail "test-s3 is missing. Run: cargo build --bin test-s3"
isolate debian-root "" "$@"

# The store has two addresses, so that a machine can need its own way to it.
readonly STORE_ADDRESS=10.0.0.253 STORE_PORT=9443
readonly STORE_ENDPOINT=https://$STORE_ADDRESS:$STORE_PORT OTHER_ENDPOINT=https://10.0.0.254:$STORE_PORT
readonly STORE_CA=/mnt/shared/store-ca.pem
# `machines remove` waits 4 s for a leader.
readonly REFUSAL_MS_MAX=8000

start_store() {
    local new_certificate=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1) variables
    ip address add "$STORE_ADDRESS/24" dev lan
    quietly "${new_certificate[@]}" -subj /CN=store-ca -keyout "$work/store-ca-key.pem" -out "$work/shared/store-ca.pem"
    quietly "${new_certificate[@]}" -subj /CN=store -keyout "$work/store-key.pem" -out "$work/store.pem" \
        -CA "$work/shared/store-ca.pem" -CAkey "$work/store-ca-key.pem" \
        -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$STORE_ADDRESS,IP:10.0.0.254"
    cat "$work/store-key.pem" >>"$work/store.pem"
    : >"$work/s3.env"
    env -u HOLDFAST_TEST_S3 TMPDIR="$work" target/debug/test-s3 >>"$work/s3.env" &
    wait_until "$WAIT_S" grep -q ^HOLDFAST_FILES_STORE= "$work/s3.env" || fail "test-s3 has not started"
    mapfile -t variables <"$work/s3.env"
    store_accepts first
    env "${variables[@]}" python3 tests/deploy/s3-front.py "$STORE_PORT" "$work/store.pem" "$work/credentials" 2>"$work/front.log" &
    wait_until "$WAIT_S" curl -s --noproxy '*' --cacert "$work/shared/store-ca.pem" --output /dev/null "$STORE_ENDPOINT" ||
        fail "the store does not respond: $(cat "$work/front.log")"
}

# store_accepts KEY...: and no other. The secret of each is KEY-secret.
store_accepts() {
    local key
    for key; do echo "$key $key-secret"; done >"$work/credentials.new"
    mv "$work/credentials.new" "$work/credentials"
}

# with_credentials KEY: a value for $EDIT.
with_credentials() { echo "s/=KEY/=$1/; s/=SECRET/=$1-secret/"; }

# init_with NUMBER FLAG PREFIX: forms a cluster whose FLAG names that prefix in the store.
init_with() {
    local credentials init
    credentials=$(block start/install "A bucket's credentials" | sed "$(with_credentials first)")
    init=$(block start/install "Form the cluster")
    step "10.0.0.$1: $init $2"
    show "$1" "$credentials AWS_ENDPOINT=$STORE_ENDPOINT SSL_CERT_FILE=$STORE_CA; $init $2 s3://files/$3"
}

# Gives the client the proxies' CAs as they are now.
copy_ca() { cp "$work/$admin/etc/holdfast/proxy-ca.pem" "$work/proxy-ca.new" && mv "$work/proxy-ca.new" "$work/proxy-ca.pem"; }

start_writer() {
    : >"$work/writes"
    send_writes &
    writer=$!
    await_writes
}
stop_writer() {
    kill "$writer"
    wait "$writer" || true
}

backend() { cli keys show ledger --json | jq -r .backend; }
first_proxy() { cut -d' ' -f1 "$work/proxies"; }

# begin TITLE
begin() {
    step "$1"
    await_writes
    backend_before=$(backend)
    writes_before=$(wc -l <"$work/writes")
}
failed_writes() { tail -n +$((writes_before + 1)) "$work/writes" | grep -v ' token=' || true; }

# The three checks of what has happened since `begin`. Each includes the one before it.
no_write_is_lost() {
    healthy "$admin"
    await_writes
    check_ledger "$(first_proxy)"
}
backend_stays() {
    no_write_is_lost
    check "the backend is the same" "$(backend)" "$backend_before"
}
no_request_fails() {
    backend_stays
    check "no request has failed" "$(failed_writes)" ""
}

# reported TEXT: waits until the verdict has this problem.
reported() { eventually "$admin" "the verdict says: $1" "holdfast cluster status >status || true; cat status; grep 'NOT HEALTHY' status && grep -F '$1' status"; }

# cas NUMBER: the fingerprint of each certificate in that machine's two files of CAs.
cas() {
    on "$1" 'cat /etc/holdfast/{ca,proxy-ca}.pem' |
        awk -v hash=sha256sum '/^-----BEGIN/, /^-----END/ { print | hash } /^-----END/ { close(hash) }' | sort
}

start_store
for m in 1 2 3; do new_machine "$m"; done
SECONDS=0

init_with 1 --files-backup backup
token=$(token_said)
check "init has made the first backup" "$(on 1 'holdfast snapshot inspect "$(ls /var/lib/holdfast/backups/* | head -n 1)" >/dev/null && echo sound')" sound
for m in 2 3; do joins "$m" "$token"; done
await_three_copies
healthy
copy_ca
admin=3 keep_ledger
use_proxies 1 2 3
start_writer

begin "The doctor follows a write"
follow 1 operating/operations "Check a machine"
for m in 1 2 3; do said "10.0.0.$m:443 passes a write on"; done
said 'the write is in'
show 1 'runuser -u nobody -- holdfast doctor' && fail "the doctor passes without the machine's settings"
said 'only root can read'
said 'only root can check an installed machine'
no_request_fails

begin "A stopped proxy and a stopped holdfast-renew are problems"
use_proxies 1 3
await_writes
on 2 'systemctl stop holdfast-proxy'
reported 'machine two: its proxy is not running'
show 1 'holdfast doctor --data-dir /var/lib/holdfast' && fail "the doctor finds nothing"
said 'FAIL +machine'
on 2 'systemctl start holdfast-proxy'
healthy
on 2 'systemctl stop holdfast-renew'
reported 'machine two: it does not report'
show 1 'holdfast machines list'
said 'two .*it does not report'
on 2 'systemctl start holdfast-renew'
await_proxy 2
use_proxies 1 2 3
no_request_fails

move_key ledger dr-three
begin "three dies, with the key and after it has issued the key's URL, and four replaces it"
use_proxies 1 2
await_writes
crash 3
await_writes
follow 1 operating/machines "Replace a dead machine"
said 'stay valid'
token=$(token_said)
new_machine 4
joins 4 "$token"
said '3 controllers'
await_three_copies
await_proxy 4
use_proxies 1 2 4
no_write_is_lost

begin "The domain changes"
EDIT='s/$/ --prepare/' follow 1 operating/machines "Change the domain"
copy_ca
follow 1 operating/machines "Change the domain"
copy_ca
for m in 1 2 4; do
    url=$(admin=$m new_key_url)
    [[ $url == https://*.example.org/* ]] || fail "${HOST_NAMES[m]} issues $url"
    key_url=$url quietly request "$m" ""
    url=$(admin=$m cli connect --key ledger --template ledger --json | jq -r .url)
    [[ $url == https://connect.example.org/* ]] || fail "${HOST_NAMES[m]} issues $url"
    quietly through "$m" "$url"
done
ok "new URLs are under the new domain, and every proxy serves them"
no_request_fails

begin "The CAs are rotated"
old_cas=$(cas 1)
cp "$work/proxy-ca.pem" "$work/old-proxy-ca.pem"
follow 1 operating/machines "Rotate the CAs"
copy_ca
follow 2 operating/machines "Rotate the CAs" 2
copy_ca
for m in 1 2 4; do
    check "${HOST_NAMES[m]} trusts two CAs" "$(cas "$m" | wc -l)" 2
    check "neither is an old one" "$(cas "$m" | comm -12 - <(echo "$old_cas"))" ""
    request "$m" "" --cacert "$work/old-proxy-ca.pem" &>/dev/null && fail "its proxy still has a certificate of the old CA"
done
no_request_fails

begin "The backup's credentials are rotated"
store_accepts first second
EDIT="$(with_credentials second); /^holdfast/s/\$/ --backup/" follow 1 operating/machines "Rotate a store's credentials"
store_accepts second
for m in 1 2 4; do quietly on "$m" 'systemctl start holdfast-backup'; done
ok "each machine backs up without the old credentials"
no_request_fails

begin "The longest ttl is raised"
ttl_of() { cli connect --key "$1" --ttl 10m --wait --json -- "$BACKEND" 2>"$work/why" | jq .ttl_ms; }
check "before, a ttl of 10 minutes is lowered" "$(ttl_of before)" 60000
follow 1 operating/machines "Raise the longest ttl"
check "now a key gets it" "$(ttl_of after)" 600000
eventually 4 "the controllers' machines note it for a restore" 'grep -x 600000ms /etc/holdfast/max-ttl'
no_request_fails

begin "All machines are upgraded at once"
commands=$(block operating/upgrade "Upgrade a cluster")
declare -a upgrade_of
for m in 1 2 4; do
    on "$m" "$commands" &>"$work/upgrade-$m.log" &
    upgrade_of[m]=$!
done
for m in 1 2 4; do
    wait "${upgrade_of[m]}" || fail "the upgrade of ${HOST_NAMES[m]} has failed: $(cat "$work/upgrade-$m.log")"
    note "$(grep 'runs version' "$work/upgrade-$m.log")"
    for unit in controller@1 drone proxy renew; do
        eventually "$m" "holdfast-$unit runs the installed program" \
            "readlink /proc/\$(systemctl show --value --property MainPID holdfast-$unit)/exe | grep -x '/usr/bin/holdfast[a-z-]*'"
    done
done
backend_stays
note "$(failed_writes | wc -l) requests failed while their proxy restarted"

begin "A removal without a majority"
for m in 2 4; do on "$m" 'systemctl stop holdfast-controller@1'; done
started_ms=$(now_ms)
show 1 'holdfast machines remove four --yes' && fail "it has succeeded"
took_ms=$(($(now_ms) - started_ms))
for m in 2 4; do on "$m" 'systemctl start --no-block holdfast-controller@1'; done
said 'nothing was changed.*needs a majority.*"Restore"'
((took_ms <= REFUSAL_MS_MAX)) || fail "it has taken $took_ms ms"
no_write_is_lost
check "all three machines are still there" "$(cli machines list | grep -cE '^(one|two|four) ')" 3

step "three turns out to be stolen"
stop_writer
show 1 'holdfast machines revoke-urls three'
is_gone() { [ "$(request 1 "" --output /dev/null --write-out '%{http_code}' 2>/dev/null)" = 410 ]; }
wait_until "$WAIT_S" is_gone || fail "the URL that it has issued still works"
ok "the URL that it has issued gets 410"
key_url=$(new_key_url)
check_ledger 1

step "The package is purged"
show 4 'apt-get purge -y holdfast'
said '/etc/holdfast is kept.*keys'
said '/var/lib/holdfast is kept.*secrets'
for m in 1 2 4; do crash "$m"; done

step "A cluster whose files are in S3"
admin=5
store_accepts first
for m in 5 6; do new_machine "$m"; done
init_with 5 --files-store keys
copy_ca
keep_ledger
use_proxies 5
start_writer

begin "A drone joins that reaches the store at another address"
ip -n m6 route add unreachable "$STORE_ADDRESS/32"
join="holdfast join $(cli join-tokens create) --labels zone=b"
show 6 "$join" && fail "it has joined without a way to the store"
said 'cannot be used from this machine'
show 6 "AWS_ENDPOINT=$OTHER_ENDPOINT $join"
check "its drone has the label" "$(cli drones list --json | json_field zone)" b
no_request_fails
move_key ledger dr-six

begin "A template needs a drone of its runtime"
quietly cli templates put image - "<<<'{\"executable\": {\"image\": \"none\"}}'"
reported 'template image needs a drone with --runtime docker'
quietly cli templates delete image
no_request_fails

begin "The store's credentials are rotated"
EDIT=$(with_credentials second) follow 5 operating/machines "Rotate a store's credentials" && fail "credentials that do not work were accepted"
said 'cannot be used with these credentials'
store_accepts first second
EDIT=$(with_credentials second) follow 5 operating/machines "Rotate a store's credentials"
store_accepts second
no_request_fails

move_key ledger dr-five
begin "The other drone downloads the files with the new credentials"
no_request_fails
stop_writer
step "All checks hold."
