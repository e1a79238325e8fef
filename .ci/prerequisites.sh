#!/usr/bin/env bash
# Installs what a build of Holdfast needs besides Rust, on Debian and its relatives: by apt-get, only what is missing, and
# without output if nothing is.
#
#   .ci/prerequisites.sh          what the build needs: RocksDB is C++ and its bindings are made with libclang
#   .ci/prerequisites.sh quick    also what `make test` needs: Python, Node, wrong clocks, and a few small tools
#   .ci/prerequisites.sh test     also what the other tests need: networks, Prometheus, two browsers,
#                                 nginx, HAProxy, PostgreSQL, Redis, Podman, Pebble, and the tools of ext4, XFS and Btrfs
#   .ci/prerequisites.sh long     also Go and a JDK, which `make test-long` needs besides those
#   .ci/prerequisites.sh demo     also what the demo and the commands of the README need: Python, curl, jq and pgrep
#   .ci/prerequisites.sh lint     also shellcheck, ESLint, tsc, and Python's virtual environments for ruff and mypy
#   .ci/prerequisites.sh openapi  also Python's virtual environments, into which schemathesis is installed
#   .ci/prerequisites.sh apps     also those, for the applications of the guides, a browser, curl, jq and pgrep,
#                                 PostgreSQL, and WordPress with MariaDB
#   .ci/prerequisites.sh images   also a browser and fonts, for the images of the console
#   .ci/prerequisites.sh bench    also etcd, ZooKeeper and nginx, for benchmarks
#   .ci/prerequisites.sh failover also networks, etcd, and pip to download another version of it
#   .ci/prerequisites.sh deb      also what a Debian package is built with
#   .ci/prerequisites.sh deploy   also what `make test-deploy` needs to boot machines and to check manifests
#   .ci/prerequisites.sh kubernetes also what three kubelets need besides Docker: network plugins, conntrack and busybox
#
# Services that it installs are neither started nor enabled, although Debian's packages would do both.
set -euo pipefail

# Seconds to wait for another apt-get to release its lock.
readonly APT_LOCK_TIMEOUT_S=300

# Whether bindgen would find libclang. It is a library, so there is no program to look for.
has_libclang() {
    if [ -n "${LIBCLANG_PATH:-}" ]; then
        compgen -G "$LIBCLANG_PATH/libclang*.so*" >/dev/null && return 0
    fi
    # Runtime packages carry only libclang-NN.so.NN or libclang.so.NN, which bindgen takes as well.
    compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null \
        || compgen -G '/usr/lib/*/libclang*.so*' >/dev/null \
        || compgen -G '/usr/lib64/libclang*.so*' >/dev/null
}

# `ip` lives in sbin, which is not in every user's PATH.
has_admin_program() {
    PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin" command -v "$1" >/dev/null
}

mode=${1:-build}
case "$mode" in
    build | quick | test | long | demo | lint | deb | deploy | openapi | apps | images | kubernetes | bench | failover) ;;
    *)
        echo "usage: .ci/prerequisites.sh [build|quick|test|long|demo|lint|deb|deploy|openapi|apps|images|kubernetes|bench|failover]" >&2
        exit 2
        ;;
esac

missing=()
services=()
command -v g++ >/dev/null || missing+=(g++)
command -v make >/dev/null || missing+=(make)
command -v clang >/dev/null || missing+=(clang)
has_libclang || missing+=(libclang-dev)
if [ "$mode" = quick ] || [ "$mode" = test ]; then
    command -v script >/dev/null || missing+=(bsdutils)
    command -v faketime >/dev/null || missing+=(faketime)
    command -v xz >/dev/null || missing+=(xz-utils)
    command -v strace >/dev/null || missing+=(strace)
    command -v openssl >/dev/null || missing+=(openssl)
    command -v node >/dev/null || missing+=(nodejs)
fi
if [ "$mode" = test ]; then
    command -v pebble >/dev/null || missing+=(pebble)
    command -v runsc >/dev/null || missing+=(runsc)
    command -v podman >/dev/null \
        || { missing+=(podman) && services+=(podman.socket podman.service podman-auto-update.timer podman-restart.service); }
    has_admin_program iptables || missing+=(iptables)
    has_admin_program mkfs.ext4 || missing+=(e2fsprogs)
    has_admin_program mkfs.xfs || missing+=(xfsprogs)
    has_admin_program mkfs.btrfs || missing+=(btrfs-progs)
    command -v prometheus >/dev/null || { missing+=(prometheus) && services+=(prometheus.service); }
    has_admin_program haproxy || { missing+=(haproxy) && services+=(haproxy.service); }
    command -v redis-server >/dev/null || { missing+=(redis-server) && services+=(redis-server.service); }
    # Ubuntu has them only as snaps, which containers can't run. Without them, the tests in browsers say that they were left out.
    command -v chromium >/dev/null || grep -qs '^ID=ubuntu' /etc/os-release || missing+=(chromium)
    command -v firefox-esr >/dev/null || grep -qs '^ID=ubuntu' /etc/os-release || missing+=(firefox-esr)
fi
if [ "$mode" = long ]; then
    command -v go >/dev/null || missing+=(golang-go)
    command -v javac >/dev/null || missing+=(default-jdk-headless)
fi
if [[ $mode =~ ^(quick|test|demo)$ ]]; then
    [ -x /usr/bin/python3 ] || missing+=(python3)
    command -v curl >/dev/null || missing+=(curl)
    command -v jq >/dev/null || missing+=(jq)
    command -v pgrep >/dev/null || missing+=(procps)
fi
if [[ $mode =~ ^(test|apps)$ ]]; then
    has_admin_program ip || missing+=(iproute2)
    has_admin_program nft || missing+=(nftables)
fi
if [[ $mode =~ ^(test|apps)$ ]]; then
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null \
        || { missing+=(postgresql) && services+=(postgresql.service); }
fi
# Without a web server, WordPress's package would bring Apache.
if [[ $mode =~ ^(test|apps|bench)$ ]]; then
    has_admin_program nginx || { missing+=(nginx-light) && services+=(nginx.service); }
fi
if [ "$mode" = lint ]; then
    command -v shellcheck >/dev/null || missing+=(shellcheck)
    [ -x /usr/bin/eslint ] || missing+=(eslint)
    [ -x /usr/bin/tsc ] || missing+=(node-typescript)
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [ "$mode" = apps ]; then
    has_admin_program mariadbd || { missing+=(mariadb-server) && services+=(mariadb.service); }
fi
if [ "$mode" = apps ]; then
    # Of the packages that provide PHP to WordPress, php-cgi is the one without a server.
    [ -d /usr/share/wordpress ] || missing+=(wordpress wordpress-theme-twentytwentythree php php-cgi)
    command -v chromium >/dev/null || missing+=(chromium)
    command -v openssl >/dev/null || missing+=(openssl)
    command -v curl >/dev/null || missing+=(curl)
    command -v jq >/dev/null || missing+=(jq)
    command -v pgrep >/dev/null || missing+=(procps)
fi
if [ "$mode" = images ]; then
    command -v chromium >/dev/null || missing+=(chromium)
    [ -n "$(fc-list Inter 2>/dev/null)" ] || missing+=(fonts-inter)
    [ -n "$(fc-list 'JetBrains Mono' 2>/dev/null)" ] || missing+=(fonts-jetbrains-mono)
fi
if [ "$mode" = openapi ] || [ "$mode" = apps ]; then
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    has_admin_program ip || missing+=(iproute2)
fi
if [ "$mode" = bench ] || [ "$mode" = failover ]; then
    has_admin_program ip || missing+=(iproute2)
    python3 -m pip --version >/dev/null 2>&1 || missing+=(python3-pip)
    command -v etcd >/dev/null || { missing+=(etcd-server) && services+=(etcd.service); }
fi
if [ "$mode" = bench ]; then
    # This package has no service: that is in zookeeperd.
    [ -e /usr/share/zookeeper/bin/zkServer.sh ] || missing+=(zookeeper)
    command -v python3 >/dev/null || missing+=(python3)
fi
if [ "$mode" = deb ]; then
    command -v dpkg-shlibdeps >/dev/null || missing+=(dpkg-dev)
fi
if [ "$mode" = deploy ]; then
    has_admin_program debootstrap || missing+=(debootstrap)
    command -v systemd-nspawn >/dev/null || missing+=(systemd-container)
    command -v curl >/dev/null || missing+=(curl)
    command -v jq >/dev/null || missing+=(jq)
    command -v npm >/dev/null || missing+=(npm)
    command -v chromium >/dev/null || missing+=(chromium)
    command -v certutil >/dev/null || missing+=(libnss3-tools)
    python3 -m pip --version >/dev/null 2>&1 || missing+=(python3-pip)
    command -v pgrep >/dev/null || missing+=(procps)
    command -v docker-compose >/dev/null || docker compose version >/dev/null 2>&1 || missing+=(docker-compose)
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
fi
if [ "$mode" = kubernetes ]; then
    [ -x /usr/lib/cni/ptp ] || missing+=(containernetworking-plugins)
    [ -x /bin/busybox ] && ! ldd /bin/busybox >/dev/null 2>&1 || missing+=(busybox-static)
    has_admin_program conntrack || missing+=(conntrack)
    has_admin_program ip || missing+=(iproute2)
    has_admin_program iptables || missing+=(iptables)
    command -v jq >/dev/null || missing+=(jq)
    command -v openssl >/dev/null || missing+=(openssl)
fi

if ! command -v cargo >/dev/null; then
    echo "prerequisites: cargo is not in PATH; install Rust first (https://rustup.rs)" >&2
    exit 1
fi
[ ${#missing[@]} -eq 0 ] && exit 0

if ! command -v apt-get >/dev/null; then
    echo "prerequisites: missing: ${missing[*]} (Debian's names), and there is no apt-get here to install them" >&2
    exit 1
fi

as_root=()
if [ "$(id -u)" -ne 0 ]; then
    if ! command -v sudo >/dev/null; then
        echo "prerequisites: missing: ${missing[*]}. Not root and no sudo, so run this as root:" >&2
        echo "    apt-get update && apt-get install -y --no-install-recommends ${missing[*]}" >&2
        exit 1
    fi
    as_root=(sudo)
fi

apt() {
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -o "DPkg::Lock::Timeout=$APT_LOCK_TIMEOUT_S" "$@"
}

echo "prerequisites: installing ${missing[*]}"
log=$(mktemp)
readonly POLICY=/usr/sbin/policy-rc.d
policy_is_ours=
tidy() {
    rm -f "$log"
    [ -z "$policy_is_ours" ] || "${as_root[@]}" rm -f "$POLICY"
}
trap tidy EXIT
# Debian starts what it installs, unless this file says no.
if [ ${#services[@]} -gt 0 ] && [ ! -e "$POLICY" ]; then
    policy_is_ours=yes
    printf '#!/bin/sh\nexit 101\n' | "${as_root[@]}" install -m 755 /dev/stdin "$POLICY"
fi
# The package lists may be absent or too old to match the mirror; fetch them only if the install fails for it.
if ! apt install -y --no-install-recommends "${missing[@]}" >"$log" 2>&1; then
    if ! { apt update && apt install -y --no-install-recommends "${missing[@]}"; } >"$log" 2>&1; then
        cat "$log" >&2
        echo "prerequisites: apt-get could not install: ${missing[*]} (its output is above)" >&2
        exit 1
    fi
fi
# They are not started at the next boot either. Without systemd there is nothing to disable.
if [ ${#services[@]} -gt 0 ] && command -v systemctl >/dev/null; then
    "${as_root[@]}" systemctl disable "${services[@]}" >"$log" 2>&1 || true
fi
