#!/usr/bin/env bash
# Runs a command against a Kubernetes cluster of three nodes on this machine, and removes the cluster when the command ends.
#
#   tests/deploy/kubernetes-cluster.sh COMMAND…
#
# The nodes have Docker's image holdfast:dev and a default storage class. The command has kubectl and, like an operator's laptop,
# cannot resolve the cluster's names. Processes, mounts and networks are in namespaces of their own, without a route to the
# outside. Needs root, Docker, `.ci/prerequisites.sh kubernetes`, and micromamba for the first run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh

readonly SELF=$PWD/tests/deploy/kubernetes-cluster.sh TOOLS=$PWD/target/tools/kubernetes
readonly VERSION=1.34 NODES=(1 2 3) START_TIMEOUT_S=300
# The control plane is 10.80.0.254. Node N is 10.80.0.N, and its pods are in 10.81.N.0/24.
readonly CONTROL=10.80.0.254
# Nothing provisions volumes, so each node has this many. Each serves one claim.
readonly VOLUMES_PER_NODE=5
# A kubelet writes these machine-wide sysctls unless they have these values, so the nodes see private files in their place.
readonly SYSCTLS=(vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000)
export PATH=$TOOLS/bin:$PATH:/usr/sbin:/sbin

has_only_cgroup_v2() { [ -e /sys/fs/cgroup/cgroup.controllers ]; }

# Prints the directory of the cluster's cgroup in each hierarchy.
cgroups() {
    local controllers path mount
    if has_only_cgroup_v2; then
        # A cgroup with processes, such as ours, cannot delegate controllers.
        echo "/sys/fs/cgroup/${CLUSTER_DIR##*/}"
        return
    fi
    while IFS=: read -r _ controllers path; do
        mount=/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || mount=/sys/fs/cgroup/unified
        [ ! -d "$mount" ] || echo "$mount${path%/}/${CLUSTER_DIR##*/}"
    done </proc/self/cgroup
}

make_cgroup() {
    mkdir "$1"
    # In version 1, a new cpuset has neither CPUs nor memory.
    if ! has_only_cgroup_v2 && [ -e "$1/cpuset.cpus" ]; then
        cat "$1/../cpuset.cpus" >"$1/cpuset.cpus"
        cat "$1/../cpuset.mems" >"$1/cpuset.mems"
    fi
}

delegate_controllers() { sed 's/[^ ]\+/+&/g' "$1/cgroup.controllers" >"$1/cgroup.subtree_control"; }

remove_cgroup() { [ ! -d "$1" ] || find "$1" -depth -type d -delete 2>/dev/null; }

clean_up() {
    local cgroup
    # The kernel kills all processes of a PID namespace with its first one.
    [ -z "$namespaces" ] || { kill -KILL "$namespaces" && wait "$namespaces"; } 2>/dev/null || true
    for cgroup in $(cgroups); do
        wait_until 30 remove_cgroup "$cgroup" || echo "could not remove $cgroup" >&2
    done
    rm -rf "$CLUSTER_DIR"
}

on_machine() {
    [ $# -gt 0 ] || fail "usage: tests/deploy/kubernetes-cluster.sh COMMAND…"
    [ "$(id -u)" -eq 0 ] || fail "this needs root"
    if [ ! -x "$TOOLS/bin/kubelet" ]; then
        command -v micromamba >/dev/null || fail "micromamba is missing. Install it, so that Kubernetes can be fetched from conda-forge."
        micromamba create --yes --quiet --prefix "$TOOLS" --override-channels -c conda-forge \
            "kubernetes-server=$VERSION" "kubernetes-node=$VERSION" "kubernetes-client=$VERSION" etcd coredns
    fi
    CLUSTER_DIR=$(mktemp -d -t holdfast-kubernetes-XXXXXX) namespaces=''
    export CLUSTER_DIR
    trap clean_up EXIT

    # No image can be pulled, so busybox serves as the pause container.
    local pause=holdfast-pause:$$
    tar -C /bin -c busybox | docker import --change 'ENTRYPOINT ["/busybox", "sleep", "inf"]' - "$pause" >/dev/null
    docker save --output "$CLUSTER_DIR/pause.tar" "$pause"
    docker rmi "$pause" >/dev/null
    docker save --output "$CLUSTER_DIR/holdfast.tar" holdfast:dev

    PAUSE_IMAGE=docker.io/library/$pause unshare --pid --fork --kill-child --mount-proc --net --uts --ipc \
        "$SELF" --control-plane "$@" <&0 &
    namespaces=$!
    local status=0
    wait "$namespaces" || status=$?
    namespaces=''
    return "$status"
}

# daemon LOG COMMAND…
daemon() { "${@:2}" &>"$CLUSTER_DIR/$1.log" & }

# await WHAT COMMAND…
await() {
    wait_until "$START_TIMEOUT_S" "${@:2}" &>/dev/null && return
    tail -n 15 "$CLUSTER_DIR"/*.log >&2
    fail "$1 did not start in $START_TIMEOUT_S s"
}

make_network() {
    local node other
    ip link set lo up
    ip link add nodes type bridge
    ip address add "$CONTROL/24" dev nodes
    ip link set nodes up
    for node in "${NODES[@]}"; do
        ip netns add "node$node"
        ip link add "node$node" master nodes up type veth peer name eth0 netns "node$node"
        ip -n "node$node" address add "10.80.0.$node/24" dev eth0
        ip -n "node$node" link set lo up
        ip -n "node$node" link set eth0 up
        ip -n "node$node" route add default via "$CONTROL"
        ip route add "10.81.$node.0/24" via "10.80.0.$node"
        for other in "${NODES[@]}"; do
            [ "$other" = "$node" ] || ip -n "node$node" route add "10.81.$other.0/24" via "10.80.0.$other"
        done
    done
    # A new namespace inherits this setting.
    echo 0 >/proc/sys/net/ipv4/ip_forward
}

start_control_plane() {
    local dir=$CLUSTER_DIR token
    token=$(openssl rand -hex 16)
    echo "$token,test,test,system:masters" >"$dir/tokens"
    openssl genrsa -out "$dir/key" 2048 2>/dev/null
    daemon etcd etcd --data-dir "$dir/etcd" --unsafe-no-fsync
    daemon apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$dir" --advertise-address "$CONTROL" \
        --service-cluster-ip-range 10.96.0.0/24 --token-auth-file "$dir/tokens" --kubelet-preferred-address-types InternalIP \
        --service-account-issuer test --service-account-key-file "$dir/key" --service-account-signing-key-file "$dir/key"
    {
        kubectl config set-cluster test --server "https://$CONTROL:6443" --certificate-authority "$dir/apiserver.crt"
        kubectl config set-credentials test --token "$token"
        kubectl config set-context test --cluster test --user test
        kubectl config use-context test
    } >/dev/null
    await "the API server" kubectl get namespace default
    daemon manager kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --flex-volume-plugin-dir "$dir/plugins"
    daemon scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    cat >"$dir/Corefile" <<END
. {
    bind $CONTROL
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
    }
}
END
    daemon coredns coredns -conf "$dir/Corefile"
}

make_volumes() {
    local node number
    cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    for node in "${NODES[@]}"; do
        for number in $(seq "$VOLUMES_PER_NODE"); do
            mkdir -p "$CLUSTER_DIR/volumes/$node-$number"
            cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$node-$number}
spec:
  storageClassName: local
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $CLUSTER_DIR/volumes/$node-$number}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node$node]}]}]
END
        done
    done
}

# enter_node NUMBER: replaces this shell with a node, in new namespaces and below the cluster's cgroups.
enter_node() {
    local cgroup
    for cgroup in $(cgroups); do
        make_cgroup "$cgroup/node$1"
        echo "$BASHPID" >"$cgroup/node$1/cgroup.procs"
    done
    exec nsenter "--net=/run/netns/node$1" unshare --cgroup --pid --fork --mount-proc --uts --ipc "$SELF" --node "$1"
}

on_control_plane() {
    local node cgroup
    export KUBECONFIG=$CLUSTER_DIR/kubeconfig KUBECACHEDIR=$CLUSTER_DIR/cache
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    mount -t tmpfs run /run
    make_network
    start_control_plane
    for cgroup in $(cgroups); do
        make_cgroup "$cgroup"
        ! has_only_cgroup_v2 || delegate_controllers "$cgroup"
    done
    for node in "${NODES[@]}"; do daemon "node$node" enter_node "$node"; done
    make_volumes | kubectl apply -f - >/dev/null
    for node in "${NODES[@]}"; do await "node$node" kubectl wait --for=condition=ready --timeout=5s "node/node$node"; done
    await "the controller manager" kubectl get serviceaccount default
    ok "three Kubernetes nodes are ready after $SECONDS s"
    "$@"
}

# Gives a node the mounts of a machine of its own.
mount_node() {
    local dir=$1 hierarchies target type options setting private
    hierarchies=$(findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSTYPE,FS-OPTIONS | grep '^/sys/fs/cgroup')
    mount -t sysfs sysfs /sys
    mount -t tmpfs cgroups /sys/fs/cgroup
    while read -r target type options; do
        mkdir -p "$target"
        mount -t "$type" -o "${options%%,release_agent=*}" cgroup "$target"
    done <<<"$hierarchies"
    if has_only_cgroup_v2; then
        mkdir /sys/fs/cgroup/init
        echo $$ >/sys/fs/cgroup/init/cgroup.procs
        delegate_controllers /sys/fs/cgroup
    fi
    for setting in "${SYSCTLS[@]}"; do
        private=$(mktemp -p "$dir")
        echo "${setting#*=}" >"$private"
        mount --bind "$private" "/proc/sys/${setting%=*}"
    done
    mount -t tmpfs run /run
    mkdir "$dir/lib" "$dir/log"
    mount --bind "$dir/lib" /var/lib
    mount --bind "$dir/log" /var/log
    mount --make-rshared /
}

on_node() {
    local name=node$1 dir=$CLUSTER_DIR/node$1 image
    mkdir -p "$dir/cni"
    hostname "$name"
    mount_node "$dir"
    echo 1 >/proc/sys/net/ipv4/ip_forward
    cat >"$dir/cni/pods.conflist" <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.81.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    # Lowering an OOM score needs CAP_SYS_RESOURCE, which root may lack in a container. AppArmor profiles are machine-wide.
    cat >"$dir/containerd.toml" <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$PAUSE_IMAGE"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$dir/cni"}
END
    cat >"$dir/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
clusterDNS: [$CONTROL]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $dir/plugins
failSwapOn: false
oomScoreAdj: 0
# A machine with a rather full disk must neither evict pods nor delete the images.
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
END
    containerd --config "$dir/containerd.toml" &
    wait_until "$START_TIMEOUT_S" test -S /run/containerd/containerd.sock
    for image in pause holdfast; do ctr --namespace k8s.io images import "$CLUSTER_DIR/$image.tar"; done
    kubelet --config "$dir/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "10.80.0.$1" &
    # The size of the conntrack table is machine-wide.
    kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.81.0.0/16 --conntrack-max-per-core 0 --oom-score-adj 0 &
    wait
}

case ${1:-} in
    --control-plane) on_control_plane "${@:2}" ;;
    --node) on_node "$2" ;;
    *) on_machine "$@" ;;
esac
