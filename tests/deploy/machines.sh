#!/usr/bin/env bash
# An operator's first day, by the commands of the documents: boots five machines from a debootstrap root, each with its own
# systemd, installs target/holdfast.deb, forms a cluster, and then loses a leader, a disk and a majority.
#
# Needs root. Processes, mounts and network are in namespaces that end with this script. The root is kept in target/.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh

readonly ROOT=$PWD/target/debian-root
readonly WAIT_S=180

if [ $$ -ne 1 ]; then
    if [ ! -d "$ROOT" ]; then
        rm -rf "$ROOT.part"
        unshare --mount debootstrap --variant=minbase --include=systemd,dbus,procps,curl,openssl \
            "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$ROOT.part" >/dev/null
        rm -rf "$ROOT.part"/var/{cache/apt/archives/*.deb,lib/apt/lists/*}
        mv "$ROOT.part" "$ROOT"
    fi
    work=$(mktemp -d "$PWD/target/machines.XXXXXXXX")
    group=$(findmnt -nft cgroup2 -o TARGET)/holdfast-machines-$$
    mkdir "$group"
    trap 'rm -rf --one-file-system "$work"; find "$group" -type d -delete' EXIT
    (
        echo 0 >"$group/cgroup.procs"
        exec unshare --pid --fork --kill-child --mount-proc --net --cgroup tests/deploy/machines.sh "$work"
    )
    exit
fi

work=$1
declare -a init_of

# boot NUMBER: the machine 10.0.0.NUMBER.
boot() {
    local dir=$work/$1
    mkdir "$dir" "/sys/fs/cgroup/$1"
    # dpkg replaces files and changes none, so /usr can be shared.
    cp -al "$ROOT/usr" "$dir/"
    tar -C "$ROOT" --exclude=./usr -c . | tar -C "$dir" --numeric-owner -x
    : >"$dir/etc/machine-id"
    cp target/holdfast.deb "$dir/root/"
    ip netns add "m$1"
    ip link add "m$1" master lan up type veth peer name eth0 netns "m$1"
    ip -n "m$1" address add "10.0.0.$1/24" dev eth0
    ip -n "m$1" link set eth0 up
    ip -n "m$1" link set lo up
    (
        echo 0 >"/sys/fs/cgroup/$1/cgroup.procs"
        exec systemd-nspawn --boot --directory "$dir" --machine "m$1" --register=no --keep-unit --link-journal=no \
            --console=read-only --network-namespace-path "/run/netns/m$1"
    ) >"$work/boot-$1.log" 2>&1 &
    wait_until "$WAIT_S" has_booted "$1" $! || fail "machine $1 has not booted: $(cat "$work/boot-$1.log")"
}

has_booted() {
    kill -0 "$2" || fail "machine $1 has ended: $(cat "$work/boot-$1.log")"
    grep -q 'Reached target.*Multi-User' "$work/boot-$1.log" && init_of[$1]=$(pgrep -P "$2")
}

# on NUMBER COMMANDS: in a login shell of root.
on() { nsenter --all --target "${init_of[$1]}" env -i HOME=/root bash -lc "cd; set -eo pipefail; $2" </dev/null; }

# follow NUMBER PAGE HEADING [BLOCK]: runs a block of a document there.
follow() {
    local commands code=0
    commands=$(block "${@:2}")
    say "[$((SECONDS / 60)):$(printf %02d $((SECONDS % 60)))] 10.0.0.$1, $2.md: $3"
    on "$1" "$commands" >"$work/said" 2>&1 || code=$?
    sed 's/^/    /' "$work/said"
    return "$code"
}

# eventually NUMBER DESCRIPTION COMMANDS
eventually() {
    wait_until "$WAIT_S" on "$1" "($3) >/root/last 2>&1 || { sleep 1; false; }" || fail "$2: $(on "$1" 'cat last')"
    ok "$2"
}

healthy() { eventually 1 "the cluster is healthy" 'holdfast cluster status | grep ^healthy'; }
lose_disk() { on "$1" 'systemctl stop holdfast-controller@1; rm -r /var/lib/holdfast/controller-1; systemctl start holdfast-controller@1'; }
# Which process serves the key `notes`.
notes() { on 1 'curl -fsS "$(holdfast connect --key notes | sed -n "s/^url *//p")"' | sed 's/ requests=.*//'; }

show_logs() {
    [ $? -eq 0 ] || for m in "${!init_of[@]}"; do on "$m" 'journalctl --no-pager --lines 8 --unit "holdfast-*"' >&2 || true; done
}
trap show_logs EXIT

mount -t tmpfs none /run
mount -t cgroup2 none /sys/fs/cgroup
ip link set lo up
ip link add lan up type bridge
for m in 1 2 3 4 5; do boot "$m"; done
SECONDS=0

for m in 1 2 3 4 5; do follow "$m" start/install "1. Install the package"; done
check "systemd finds no fault in the units" "$(on 1 'systemd-analyze verify /usr/lib/systemd/system/holdfast-*' 2>&1)" ""
on 1 'test -s /usr/share/man/man1/holdfast-cluster-init.1.gz; . /usr/share/bash-completion/completions/holdfast'
follow 1 start/install "2. Start the controllers"
for m in 1 2 3; do follow "$m" start/install "2. Start the controllers" 2; done
follow 1 start/install "3. Form the cluster"
follow 1 start/install "3. Form the cluster" 2
follow 1 start/install "4. Start a drone and a proxy"
mv "$work"/1/root/{drone,proxy}.env "$work/5/etc/holdfast/"
follow 5 start/install "4. Start a drone and a proxy" 2
follow 1 start/install "5. Kill the leader"
said requests=2
check "backends do not run as root" "$(on 5 'pgrep --count --uid holdfast-backend --full demo-backend.pl')" 1
first=$(notes)
follow 1 start/install "6. Back up every hour"
on 1 'saved=$(ls /var/lib/holdfast/backups/* | tail -n 1); touch "${saved%-*}"{-{1970..2020},0-1970}0101T000000Z.backup'
check "48 backups are kept, and that of another cluster" \
    "$(on 1 'systemctl start holdfast-backup; ls /var/lib/holdfast/backups | wc -l')" 49
check "the timer waits" "$(on 1 'systemctl is-active holdfast-backup.timer')" active
for m in 2 4; do cp -p "$work"/1/root/{.profile,holdfast-token} "$work/$m/root/"; done

follow 1 operating/operations "Check a machine"
follow 1 operating/operations "Look at the cluster"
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
follow 1 operating/upgrade "Upgrade a cluster"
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
follow 4 start/install "2. Start the controllers" 2
follow 1 operating/operations "Add a member"
follow 4 operating/operations "Remove a member"
lose_disk 3
eventually 1 "the lost disk is reported, also if its controller is asked first" \
    'holdfast --controller 10.0.0.3:7101,10.0.0.1:7101 cluster status | grep "lost disk"'
follow 1 operating/operations "A lost disk"
ip -n m2 address add 10.0.0.22/24 dev eth0
on 2 'echo HOLDFAST_PEER_LISTEN=10.0.0.22:7201 >>/etc/holdfast/controller-1.env; systemctl restart holdfast-controller@1'
follow 1 operating/operations "Change a member's address"
healthy
follow 2 operating/operations "Controllers whose states differ"
follow 1 operating/operations "Controllers whose states differ" 2 && fail "a checksum was accepted although all agree"
said '\((InvalidRequest|ChangeUnsafe|NotFound)\)'
on 2 'sed -i /10.0.0.22/d /etc/holdfast/controller-1.env; systemctl start holdfast-controller@1'
check "one process has held the key through all this" "$(notes)" "$first"

on 1 'mkdir /backups'
follow 1 operating/backup "Make a backup"
lose_disk 3
follow 1 operating/backup "Without a majority"
follow 1 operating/backup Restore
follow 1 operating/backup Restore 2
on 1 'systemctl start holdfast-controller@1'
follow 1 operating/backup Restore 3
follow 1 start/install "6. Back up every hour"
healthy

follow 1 guides/migration "Start above the old fencing tokens"
for m in 2 3; do lose_disk "$m"; done
follow 1 guides/migration "Start above the old fencing tokens" 2
eventually 1 "the old drone starts a backend, with a token above Plane's" \
    'holdfast connect --key notes --wait --lifetime 5s -- /usr/share/holdfast/demo-backend.pl | grep -E "fencing token +[1-9][0-9]{15}"'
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
