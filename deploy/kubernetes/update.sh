#!/bin/sh
# Replaces the controllers' pods that do not have the current template of their StatefulSet. It uses evictions, which the
# disruption budget refuses while another pod is not ready. Arguments go to kubectl, such as --namespace. It is safe to repeat.
set -eu

until_s=$(($(date +%s) + ${WAIT_S:-900}))
# Without the budget, all pods would be evicted at once.
namespace=$(kubectl "$@" get poddisruptionbudget holdfast -o 'jsonpath={.metadata.namespace}')

while :; do
    state=$(kubectl "$@" get statefulset holdfast -o \
        'jsonpath={.metadata.generation}:{.status.observedGeneration}:{.status.updateRevision}:{.spec.replicas}:{.status.updatedReplicas}:{.status.readyReplicas}')
    IFS=: read -r generation observed revision replicas updated ready <<END
$state
END
    if [ "$generation" = "$observed" ]; then
        if [ "$updated" = "$replicas" ] && [ "$ready" = "$replicas" ]; then
            echo "all $replicas controllers are up to date and ready"
            exit 0
        fi
        outdated=$(kubectl "$@" get pods -o 'jsonpath={.items[*].metadata.name}' \
            -l "app.kubernetes.io/name=holdfast-controller,controller-revision-hash!=$revision")
        # Each pod is tried in each round: the budget allows the eviction of the one that is down, which the update may repair.
        for pod in $outdated; do
            if answer=$(printf '{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"%s"}}' "$pod" |
                kubectl "$@" create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" -f - 2>&1); then
                echo "evicted $pod"
            else
                echo "$pod stays for now: $answer"
            fi
        done
    fi
    if [ "$(date +%s)" -ge "$until_s" ]; then
        echo "the update is not complete: of $replicas controllers ${updated:-0} are up to date, and ${ready:-0} are ready" >&2
        echo "the log of a pod that does not start says why: kubectl logs POD" >&2
        exit 1
    fi
    sleep 2
done
