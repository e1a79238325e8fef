# shellcheck shell=bash
# Machines with their own systemd, booted by systemd-nspawn from a debootstrap root that is kept in target/. Machine N has the
# address 10.0.0.N and the script has 10.0.0.254, on a network without a route out. Each machine has /root/holdfast.deb, and all
# share /mnt/shared.
#
# To be sourced after lib.sh and documents.sh, in the root of the repository. Needs root.

readonly WAIT_S=180
readonly HOST_NAMES=(- one two three four five six)
declare -a init_of nspawn_of

# isolate ROOT PACKAGES "$@": runs the calling script again, in namespaces for processes, mounts and network that end with it, and
# returns only there. target/ROOT is a minimal Debian with these further packages, separated by commas. Sets $work.
isolate() {
    root=$PWD/target/$1
    if [ $$ -ne 1 ]; then
        # The machines cannot download anything, such as what the package depends on.
        local packages=systemd,dbus,procps,curl,openssl,iproute2,nftables,ca-certificates${2:+,$2}
        if ! grep -qsxF "$packages" "$root/.packages"; then
            rm -rf --one-file-system "$root" "$root.part"
            # shellcheck source=/dev/null
            unshare --mount debootstrap --variant=minbase --include="$packages" \
                "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$root.part" >/dev/null
            rm -rf "$root.part"/var/{cache/apt/archives/*.deb,lib/apt/lists/*}
            echo "$packages" >"$root.part/.packages"
            mv "$root.part" "$root"
        fi
        work=$(mktemp -d "$PWD/target/machines.XXXXXXXX")
        group=$(findmnt -nft cgroup2 -o TARGET)/holdfast-machines-$$
        mkdir "$group"
        trap 'rm -rf --one-file-system "$work"; find "$group" -type d -delete' EXIT
        (
            echo 0 >"$group/cgroup.procs"
            exec unshare --pid --fork --kill-child --mount-proc --net --cgroup "tests/deploy/${0##*/}" "$work"
        )
        exit
    fi
    work=$3
    trap show_logs EXIT
    mkdir "$work/shared"
    mount -t tmpfs none /run
    mount -t cgroup2 none /sys/fs/cgroup
    ip link set lo up
    # A bridge without an address of its own takes that of a port, and changes it when a machine is added.
    ip link add lan address 02:00:00:00:00:fe up type bridge
    ip address add 10.0.0.254/24 dev lan
}

show_logs() {
    local code=$? m
    [ "$code" -ne 0 ] || return 0
    for m in "${!init_of[@]}"; do
        on "$m" 'journalctl --no-pager --lines 20 --unit "holdfast-*"' >&2 || true
    done
}

# boot NUMBER: creates the machine and boots it.
boot() {
    local dir=$work/$1
    mkdir "$dir"
    # dpkg replaces files and changes none, so /usr can be shared.
    cp -al "$root/usr" "$dir/"
    tar -C "$root" --exclude=./usr -c . | tar -C "$dir" --numeric-owner -x
    : >"$dir/etc/machine-id"
    echo "${HOST_NAMES[$1]}" >"$dir/etc/hostname"
    cp "${HOLDFAST_DEB:-target/holdfast.deb}" "$dir/root/holdfast.deb"
    ip netns add "m$1"
    ip link add "m$1" master lan type veth peer name eth0 address "02:00:00:00:00:0$1" netns "m$1"
    ip -n "m$1" address add "10.0.0.$1/24" dev eth0
    ip -n "m$1" link set eth0 up
    ip -n "m$1" link set lo up
    power_on "$1"
}

# power_on NUMBER: boots a machine that is off, and waits until its units have started.
power_on() {
    local cgroup
    # The cgroup of an earlier boot has children, so it cannot take a process.
    cgroup=$(mktemp -d "/sys/fs/cgroup/$1.XXXXXXXX")
    chmod 0755 "$cgroup"
    ip link set "m$1" up
    : >"$work/boot-$1.log"
    (
        echo 0 >"$cgroup/cgroup.procs"
        # An isolating drone configures the machine's own network namespace, also through /proc/sys/net.
        export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
        exec systemd-nspawn --boot --directory "$work/$1" --machine "${HOST_NAMES[$1]}" --register=no --keep-unit \
            --capability=CAP_NET_ADMIN \
            --link-journal=no --console=read-only --network-namespace-path "/run/netns/m$1" --bind "$work/shared:/mnt/shared"
    ) >>"$work/boot-$1.log" 2>&1 &
    nspawn_of[$1]=$!
    wait_until "$WAIT_S" has_booted "$1" || fail "machine $1 has not booted: $(cat "$work/boot-$1.log")"
}

has_booted() {
    kill -0 "${nspawn_of[$1]}" || fail "machine $1 has ended: $(cat "$work/boot-$1.log")"
    grep -q 'Reached target.*Multi-User' "$work/boot-$1.log" && init_of[$1]=$(pgrep -P "${nspawn_of[$1]}")
}

# power_off NUMBER: shuts the machine down in order.
power_off() {
    # To systemd, this signal means `systemctl poweroff`.
    kill -s RTMIN+4 "${init_of[$1]}"
    wait "${nspawn_of[$1]}" || fail "machine $1 has not shut down: $(tail "$work/boot-$1.log")"
    ip link set "m$1" down
    unset "init_of[$1]"
}

# crash NUMBER: the machine stops at once, without a last packet.
crash() {
    ip link set "m$1" down
    kill -KILL "${init_of[$1]}"
    wait "${nspawn_of[$1]}" || true
    unset "init_of[$1]"
}

# destroy NUMBER: deletes a machine that is off, so that a new one can have its address.
destroy() {
    ip link delete "m$1"
    ip netns delete "m$1"
    rm -rf --one-file-system "${work:?}/$1"
}

# on NUMBER COMMANDS: in a login shell of root.
on() { nsenter --all --target "${init_of[$1]}" env -i HOME=/root bash -lc "cd; set -eo pipefail; $2" </dev/null; }

# step TEXT: prints a heading with the time.
step() { say "[$((SECONDS / 60)):$(printf %02d $((SECONDS % 60)))] $*"; }

# show NUMBER COMMANDS: runs them there, prints their output, and keeps it for `said`.
show() {
    local code=0
    on "$1" "$2" >"$work/said" 2>&1 || code=$?
    sed 's/^/    /' "$work/said"
    return "$code"
}

# follow NUMBER PAGE HEADING [BLOCK]: runs a block of a document there. $EDIT is a sed script that fills in its placeholders.
follow() {
    local commands
    commands=$(block "${@:2}" | sed "${EDIT:-}") || exit
    step "10.0.0.$1, $2.md: $3"
    show "$1" "$commands"
}

# eventually NUMBER DESCRIPTION COMMANDS
eventually() {
    wait_until "$WAIT_S" on "$1" "($3) >/root/last 2>&1 || { sleep 1; false; }" || fail "$2: $(on "$1" 'cat last')"
    ok "$2"
}

# healthy [NUMBER]: waits until that machine, or the first, finds the cluster healthy. The programs of 0.7 need --check.
healthy() { eventually "${1:-1}" "the cluster is healthy" 'holdfast cluster status --check'; }
