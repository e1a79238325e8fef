#!/usr/bin/env bash
# Updates the controllers' StatefulSet on a Kubernetes control plane without nodes. This script stands in for the kubelet: it says
# which pods are ready. Needs root, etcd, kube-apiserver, kube-controller-manager and kubectl. Processes and network are in
# namespaces that end with this script.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh

readonly MANIFEST=${MANIFEST:-deploy/kubernetes/controllers.yaml}

if [ $$ -ne 1 ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    unshare --pid --fork --kill-child --mount-proc --net tests/deploy/update.sh "$work"
    exit
fi

work=$1
ip link set lo up
export KUBECONFIG=$work/kubeconfig KUBECACHEDIR=$work/cache
token=$(openssl rand -hex 16)
echo "$token,test,test,system:masters" >"$work/tokens"
openssl genrsa -out "$work/key" 2048 2>/dev/null
etcd --data-dir "$work/etcd" --unsafe-no-fsync &>"$work/etcd.log" &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$work" --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
    --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 --token-auth-file "$work/tokens" \
    --service-account-issuer test --service-account-key-file "$work/key" --service-account-signing-key-file "$work/key" \
    &>"$work/apiserver.log" &
{
    kubectl config set-cluster test --server https://127.0.0.1:6443 --certificate-authority "$work/apiserver.crt"
    kubectl config set-credentials test --token "$token"
    kubectl config set-context test --cluster test --user test
    kubectl config use-context test
} >/dev/null
is_up() { kubectl get namespace default &>/dev/null; }
wait_until 120 is_up || fail "the API server has not started: $(tail "$work/apiserver.log")"
kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --controllers statefulset,disruption,serviceaccount &>"$work/manager.log" &

# set_ready NUMBER True|False. The time is long ago, so that no minReadySeconds delays anything.
set_ready() {
    kubectl patch pod "holdfast-$1" --subresource status --type merge --patch \
        '{"status":{"phase":"Running","conditions":[{"type":"Ready","status":"'"$2"'","lastTransitionTime":"2020-01-01T00:00:00Z"}]}}' \
        >/dev/null
}
images() { kubectl get pods -o 'jsonpath={.items[*].spec.containers[0].image}'; }
has_images() { [ "$(images)" = "$1" ]; }
has_healthy() { [ "$(kubectl get poddisruptionbudget holdfast -o 'jsonpath={.status.currentHealthy}')" = "$1" ]; }
apply() { sed "s/holdfast:dev/$1/" "$MANIFEST" | kubectl apply -f - >/dev/null; }
# update IMAGES: an update that must stop at these images.
update() {
    WAIT_S=6 deploy/kubernetes/update.sh >/dev/null 2>&1 && fail "the update has ended although a pod is not ready"
    wait_until 60 has_images "$1" || fail "the pods have $(images), not $1"
}

# It begins as a StatefulSet with rolling updates, as earlier manifests made it.
sed '/^  updateStrategy:/,/^  selector:/{/^  selector:/!d}; s/holdfast:dev/old/' "$MANIFEST" | kubectl apply -f - >/dev/null
wait_until 120 has_images "old old old" || fail "the pods are not created together: $(images)"
for pod in 0 1 2; do set_ready "$pod" True; done
set_ready 0 False
wait_until 60 has_healthy 2 || fail "the budget does not notice the pod that is down"

apply bad
update "bad old old"
ok "while a pod is down, only that one is replaced"

apply new
update "new old old"
ok "so is a pod whose new image does not work"

set_ready 0 True
update "new new old"
ok "once it is ready, one more is replaced"

set_ready 1 True
update "new new new"
set_ready 2 True
WAIT_S=60 deploy/kubernetes/update.sh || fail "the update does not end"
say "All checks hold."
