#!/usr/bin/env bash
# `make test-kubernetes`: runs deploy/kubernetes on three kubelets, with the commands of docs/operating/containers.md.
# Needs the image holdfast:dev, target/release/holdfast, and what kubernetes-cluster.sh needs.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[ -n "${CLUSTER_DIR:-}" ] || exec tests/deploy/kubernetes-cluster.sh tests/deploy/kubernetes.sh
. tests/deploy/lib.sh
. tests/deploy/documents.sh

readonly TIMEOUT_S=180
# The holder's lease is this short so that it must be renewed several times during an update.
readonly TTL=20s
readonly CONTROLLERS=app.kubernetes.io/name=holdfast-controller
readonly work=$CLUSTER_DIR/test
readonly MANIFEST=$work/deploy/kubernetes/controllers.yaml
export PATH=$PWD/target/release:$PATH
unset "${!HOLDFAST_@}"
mkdir -p "$work/deploy"
cp -r deploy/kubernetes "$work/deploy/"

explain_failure() {
    [ $? -ne 0 ] || return 0
    kubectl get pods,pvc -o wide
    kubectl get events --field-selector type=Warning | tail -n 20
    for pod in $(kubectl get pods -o name); do kubectl logs --prefix --tail=8 "$pod" || true; done
} >&2
trap explain_failure EXIT

# follow PAGE HEADING: runs a block in $work.
follow() {
    say "$1.md: $2 (after $SECONDS s)"
    block "$@" >"$work/block"
    local status=0
    rm -f "$work/said"
    (cd "$work" && exec bash -euo pipefail block) >"$work/said" 2>&1 || status=$?
    sed 's/^/    /' "$work/said"
    [ "$status" -eq 0 ] || fail "the commands failed with exit code $status"
}

# eventually DESCRIPTION COMMAND…
eventually() {
    wait_until "$TIMEOUT_S" "${@:2}" &>"$work/tried" || fail "not within $TIMEOUT_S s: $1: $(tail -n 20 "$work/tried")"
    ok "$1"
}

in_cluster() { kubectl exec service/holdfast -- holdfast "$@"; }
members() { in_cluster cluster members --json | jq -r "$1"; }
has_voters() { [ "$(members '[.[] | select(.role == "leader" or .role == "follower") | .id] | join(" ")')" = "$1" ]; }
pod_ids() { kubectl get pods -l "$CONTROLLERS" -o 'jsonpath={range .items[*]}{.metadata.uid}{"\n"}{end}' | sort; }
# pods_left IDS: how many of these pods still exist.
pods_left() { comm -12 <(echo "$1") <(pod_ids) | wc -l; }
all_are_ready() { kubectl wait --for=condition=ready --timeout=5s pod/holdfast-{0,1,2}; }
status_says() { [[ $(in_cluster cluster status) == *"$1"* ]]; }
set_election_timeout() { sed -i "s/--election-timeout=.*/--election-timeout=$1/" "$MANIFEST"; }
fencing_token() { in_cluster keys show "$1" --json | jq -e .token; }

check_still_held() {
    check "the holder still runs" "$(kubectl get pod holder -o 'jsonpath={.status.phase}')" Running
    check "its key has the same fencing token" "$(fencing_token held)" "$token"
}

# The StatefulSet begins with rolling updates, as earlier manifests made it, and the documented `apply` must switch it.
sed '/^  updateStrategy:/,/^  selector:/{/^  selector:/!d}' "$MANIFEST" | kubectl apply -f - >/dev/null
follow operating/containers Kubernetes
eventually "the cluster is healthy" in_cluster cluster status
eventually "the proxies are ready" kubectl rollout status --timeout=5s deployment/holdfast-proxy
eventually "the controllers are ready" all_are_ready
check "each controller has a node of its own" \
    "$(kubectl get pods -l "$CONTROLLERS" -o json | jq '[.items[].spec.nodeName] | unique | length')" 3

follow operating/containers "Use a port-forward"
said '\nhealthy\nnote: .*port-forward'
admin_token=$(kubectl get secret holdfast-admin -o 'jsonpath={.data.token}' | base64 -d)
for number in 0 1 2; do
    kubectl port-forward "holdfast-$number" "711$number:7101" &>/dev/null &
    (
        export HOLDFAST_CONTROLLER=https://127.0.0.1:711$number HOLDFAST_CA=$work/certs/ca.pem HOLDFAST_TOKEN=$admin_token
        holdfast cluster ready
        holdfast cluster status
        holdfast doctor
        holdfast lock acquire "forwarded-$number"
        holdfast keys list
        holdfast snapshot save --keep 1 "$work"
    ) >"$work/said" 2>&1 &
    wait $! || fail "a command failed through a port-forward to holdfast-$number: $(cat "$work/said")"
    ok "status, doctor, locks and backups work through a port-forward to holdfast-$number"
done

say "A pod holds a key"
kubectl run holder --image=holdfast:dev --restart=Never --overrides='{"spec": {"enableServiceLinks": false}}' \
    --env=HOLDFAST_CONTROLLER=https://holdfast:7101 --env="HOLDFAST_TOKEN=$admin_token" --env="CA=$(cat "$work/certs/ca.pem")" \
    --command -- sh -c "echo \"\$CA\" >ca.pem; exec holdfast --ca ca.pem run --key held --ttl $TTL -- sleep inf" >/dev/null
eventually "it has acquired the key" fencing_token held
token=$(fencing_token held)

follow operating/containers "Renew the certificate"
is_renewed() { kubectl exec holdfast-0 -- cat /etc/holdfast/holdfast.pem | cmp - "$work/certs/holdfast.pem"; }
eventually "the pods get the new certificate" is_renewed

say "Updates to settings that do not work (after $SECONDS s)"
before=$(pod_ids)
for wrong in wrong still-wrong; do
    previous=$(pod_ids)
    set_election_timeout "$wrong"
    kubectl apply -f "$MANIFEST" >/dev/null
    WAIT_S=10 deploy/kubernetes/update.sh &>/dev/null && fail "the update has succeeded although a pod cannot start"
    is_one_replaced() { [ "$(pods_left "$previous") $(pod_ids | wc -l)" = "2 3" ]; }
    eventually "one pod is replaced" is_one_replaced
    check "the two that work are left alone" "$(pods_left "$before")" 2
done

set_election_timeout 600ms
follow operating/containers "Update the pods"
check "no old pod is left" "$(pods_left "$before")" 0
check_still_held

say "The leader's pod is deleted (after $SECONDS s)"
leader=$(members '.[] | select(.role == "leader").peer_addr | split(".")[0]')
kubectl delete pod "$leader" >/dev/null
eventually "$leader is back" all_are_ready
eventually "the cluster is healthy" in_cluster cluster status
check_still_held

say "A pod loses its volume (after $SECONDS s)"
kubectl delete pvc data-holdfast-2 --wait=false >/dev/null
kubectl delete pod holdfast-2 >/dev/null
eventually "the status says so" status_says "member 3: lost disk"
in_cluster cluster remove 3 >/dev/null
eventually "the pod joins once its old member is removed" has_voters "1 2 4"
eventually "the controllers are ready" all_are_ready
check_still_held

in_cluster tokens create before-backup --role proxy >/dev/null
follow operating/containers "Back up on Kubernetes"
follow operating/containers "Back up on Kubernetes" 3
check "only its owner can read the backup" "$(stat -Lc %a "$work/holdfast.backup")" 600
in_cluster tokens create after-backup --role proxy >/dev/null
old_cluster=$({ in_cluster cluster status --json || true; } | jq -er .cluster_id)

follow operating/containers "Restore on Kubernetes"
check "the restore has left the volume of the backups" "$(kubectl get pvc holdfast-backups -o 'jsonpath={.status.phase}')" Bound
eventually "three controllers vote" has_voters "1 2 3"
[ "$(in_cluster cluster status --json | jq -r .cluster_id)" != "$old_cluster" ] || fail "the old cluster is back"
check "the state is that of the backup" "$(in_cluster tokens list | grep -oE '(before|after)-backup')" before-backup
eventually "the old holder has ended" kubectl wait --for='jsonpath={.status.phase}=Failed' --timeout=5s pod/holder
eventually "the cluster is healthy after the restore's wait" in_cluster cluster status
[ "$(in_cluster lock acquire held)" -gt "$token" ] || fail "the key's new fencing token is not larger than $token"
ok "the key gets a larger fencing token"
kubectl rollout restart deployment/holdfast-proxy >/dev/null
eventually "new proxies connect with the old token" kubectl rollout status --timeout=5s deployment/holdfast-proxy
say "All checks hold, after $SECONDS s."
