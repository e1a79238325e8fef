#!/usr/bin/env bash
# An operator's first day, by the commands of the documents: boots five machines from a debootstrap root, each with its own
# systemd, installs target/holdfast.deb, forms a cluster, and then loses a leader, a disk and a majority.
#
# It follows docs/operating/by-hand.md; join.sh follows docs/start/install.md. See nspawn.sh for the machines.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
isolate debian-root "" "$@"

lose_disk() { on "$1" 'systemctl stop holdfast-controller@1; rm -r /var/lib/holdfast/controller-1; systemctl start holdfast-controller@1'; }
# give_certificate NUMBER HOST
give_certificate() { cp -p "$work/1/root/holdfast-certs/$2"{,-key}.pem "$work/$1/etc/holdfast/"; }
# Which process serves the key `notes`.
notes() { on 1 'curl -fsS "$(holdfast connect --key notes | sed -n "s/^url *//p")"' | sed 's/ requests=.*//'; }

for m in 1 2 3 4 5; do boot "$m"; done
SECONDS=0

for m in 1 2 3 4 5; do follow "$m" operating/by-hand "1. Install the package"; done
check "systemd finds no fault in the units" "$(on 1 'systemd-analyze verify /usr/lib/systemd/system/holdfast-*' 2>&1)" ""
on 1 'test -s /usr/share/man/man1/holdfast-cluster-init.1.gz; . /usr/share/bash-completion/completions/holdfast'
follow 1 operating/by-hand "2. Start the controllers"
for m in 1 2 3 4 5; do cp -p "$work/1/root/holdfast-certs/ca.pem" "$work/$m/etc/holdfast/"; done
for m in 1 2 3; do give_certificate "$m" "10.0.0.$m"; done
for m in 1 2 3; do follow "$m" operating/by-hand "2. Start the controllers" 2; done
follow 1 operating/by-hand "3. Form the cluster"
follow 1 operating/by-hand "3. Form the cluster" 2
follow 1 operating/by-hand "4. Start a drone and a proxy"
mv "$work"/1/root/{drone,proxy}.env "$work/5/etc/holdfast/"
follow 5 operating/by-hand "4. Start a drone and a proxy" 2
follow 1 operating/by-hand "5. Kill the leader"
said requests=2
check "backends do not run as root" "$(on 5 'pgrep --count --uid holdfast-backend --full demo-backend.pl')" 1
first=$(notes)
follow 1 operating/by-hand "6. Back up every hour"
on 1 'saved=$(ls /var/lib/holdfast/backups/* | tail -n 1); touch "${saved%-*}"{-{1970..2020},0-1970}0101T000000Z.backup'
check "48 backups are kept, and that of another cluster" \
    "$(on 1 'systemctl start holdfast-backup; ls /var/lib/holdfast/backups | wc -l')" 49
check "the timer waits" "$(on 1 'systemctl is-active holdfast-backup.timer')" active
for m in 2 4; do cp -p "$work"/1/root/{.profile,holdfast-token} "$work/$m/root/"; done

follow 1 operating/operations "Check a machine"
healthy 1
follow 1 operating/operations "Look at the cluster"
follow 1 operating/operations "Test failover"
follow 1 operating/monitoring "Sign in"
follow 1 operating/access "A new cluster with TLS and tokens"
follow 1 operating/proxy "Run one"
on 1 'holdfast certs plane.example.com >/dev/null; cp certs/plane.example.com.pem cert.pem; cp certs/plane.example.com-key.pem key.pem'
on 1 "$(block operating/proxy "Run one" 2) &>proxy.log & echo \$! >pid"
eventually 1 "the proxy is ready, by HTTPS" \
    'cat proxy.log; curl -fsS --cacert certs/ca.pem --resolve plane.example.com:443:127.0.0.1 https://plane.example.com/ready'
on 1 'kill "$(cat pid)"'
cp "$(command -v prometheus)" "$work/4/usr/local/bin/"
follow 4 operating/monitoring Metrics
eventually 4 "Prometheus scrapes five programs" "curl -s '127.0.0.1:9090/api/v1/query?query=sum(up)' | grep '\"5\"'"

follow 1 operating/operations "Restart and upgrade, one at a time"
follow 1 operating/upgrade "A cluster that was installed by hand"
follow 1 operating/upgrade "Upgrade a cluster" 2
# A drone whose program was replaced must still start guards.
on 5 'dpkg -i holdfast.deb >/dev/null'
follow 1 operating/monitoring "Follow a request"
eventually 5 "the drone logs the request id" 'journalctl --grep order-7'
follow 5 operating/drones "Restart and upgrade a drone"
eventually 5 "the next drone adopts the backends" 'journalctl --grep adopted'

on 4 'echo HOLDFAST_LISTEN=wrong >/etc/holdfast/controller-x.env'
on 4 'systemctl start holdfast-controller@x' 2>/dev/null && fail "systemctl start succeeds with a wrong setting"
on 4 'systemctl stop holdfast-controller@x'
on 1 'holdfast certs --dir ~/holdfast-certs 10.0.0.4 10.0.0.22,10.0.0.2' >/dev/null
give_certificate 4 10.0.0.4
follow 4 operating/by-hand "2. Start the controllers" 2
follow 1 operating/operations "Add a member"
follow 4 operating/operations "Remove a member"
lose_disk 3
eventually 1 "the lost disk is reported, also if its controller is asked first" \
    '{ holdfast --controller https://10.0.0.3:7101,https://10.0.0.1:7101 cluster status || true; } | grep "lost disk"'
follow 1 operating/operations "A lost disk"
ip -n m2 address add 10.0.0.22/24 dev eth0
give_certificate 2 10.0.0.22
on 2 'cd /etc/holdfast; chown holdfast 10.0.0.22-key.pem
    printf "HOLDFAST_PEER_%s\n" LISTEN=10.0.0.22:7201 TLS_CERT=$PWD/10.0.0.22.pem TLS_KEY=$PWD/10.0.0.22-key.pem >>controller-1.env
    systemctl restart holdfast-controller@1'
follow 1 reference/controllers "Change a member's address"
healthy
follow 2 reference/controllers "Controllers whose states differ"
follow 1 reference/controllers "Controllers whose states differ" 2 && fail "a checksum was accepted although all agree"
said '\((InvalidRequest|ChangeUnsafe|NotFound)\)'
on 2 'sed -i /10.0.0.22/d /etc/holdfast/controller-1.env; systemctl start holdfast-controller@1'
check "one process has held the key through all this" "$(notes)" "$first"

on 1 'mkdir /backups'
follow 1 operating/backup "Make a backup"
lose_disk 3
follow 1 operating/backup "Without a majority"
follow 1 operating/backup "Restore by hand"
follow 1 operating/backup "Restore by hand" 2 && fail "access tokens were kept without consent"
said 'These access tokens will be valid'
EDIT='s/--quarantine 60s/& --yes/' follow 1 operating/backup "Restore by hand" 2
on 1 'systemctl start holdfast-controller@1'
follow 1 operating/backup "Restore by hand" 3
follow 1 operating/by-hand "6. Back up every hour"
healthy

follow 1 operating/backup "Start above the old fencing tokens"
for m in 2 3; do lose_disk "$m"; done
EDIT='s/--quarantine 60s/& --yes/' follow 1 operating/backup "Start above the old fencing tokens" 2
eventually 1 "the old drone starts a backend, with a token above Plane's" \
    'holdfast connect --key notes --wait --lifetime 5s -- /usr/share/holdfast/demo-backend.pl | grep -E "fencing token +[1-9][0-9]{15}"'

# This comes after the restores, which would otherwise need a take-over. Machine 1 is the only member by now.
: >"$work/s3.env"
env -u HOLDFAST_TEST_S3 TMPDIR="$work" target/debug/test-s3 --listen 10.0.0.254:9000 >>"$work/s3.env" &
wait_until "$WAIT_S" grep -q ^HOLDFAST_FILES_STORE= "$work/s3.env" || fail "test-s3 has not started"
sed -n 's/^HOLDFAST_FILES_STORE=/FILES_BACKUP=/p; /^AWS_/p' "$work/s3.env" >"$work/bucket.env"
follow 1 operating/by-hand "7. Keep files, and back them up"
follow 5 operating/by-hand "7. Keep files, and back them up" 2
eventually 1 "the built-in store works" 'holdfast files status | grep "each save has"'
EDIT="/^cat /r $work/bucket.env
/^FILES_BACKUP=/d; /^AWS_/d" follow 1 operating/by-hand "7. Keep files, and back them up" 3
said 's3://.* 7d +ok'

follow 1 operating/drones "Drain a drone"
on 5 'systemctl stop holdfast-drone'
on 1 'echo export HOLDFAST_DRONES_LOST_YES=true >>.profile'
follow 1 operating/drones "A machine that is dead"

say "access.md: another cluster, without the units"
for m in 1 2 3; do on "$m" 'systemctl stop holdfast-controller@1; : >.profile'; done
on 1 'rm -r certs'
follow 1 operating/access "A new cluster with TLS and tokens"
for m in 2 3; do cp -r "$work"/1/root/{certs,bootstrap-token} "$work/$m/root/"; done
for m in 1 2 3; do
    on "$m" "$(block operating/access "A new cluster with TLS and tokens" 2 | sed "s/10\.0\.0\.1/10.0.0.$m/g") &>log & echo \$! >pid"
    eventually "$m" "controller $m listens" 'grep listening log'
done
# In one shell, since they share variables.
steps=$(
    block operating/access "A new cluster with TLS and tokens" 3
    block operating/access "A new cluster with TLS and tokens" 4
    block operating/access "A new cluster with TLS and tokens" 5
)
on 1 "$steps"
on 1 'kill "$(cat pid)"'
eventually 1 "the unit runs again" 'systemctl start holdfast-controller@1'

for m in 5 1; do on "$m" 'apt-get purge -y holdfast >/dev/null'; done
check "the removal of the package stops its programs" "$(on 5 'cat /proc/*/comm' | grep holdfast)" ""
on 1 '! systemctl is-active --quiet holdfast-controller@1 && test -d /var/lib/holdfast/controller-1/log'
say "All checks hold."
