#!/usr/bin/env bash
# Runs docs/start/quickstart.md, docs/guides/files.md, the start of docs/guides/templates.md, the watches of docs/guides/locks.md,
# the installation of the clients, and the Compose commands of docs/operating/containers.md, on this machine. Needs root, the
# image holdfast:dev, and the ports and addresses that those pages name.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
unset "${!HOLDFAST_@}"

readonly WAIT_S=120
for made in deploy/certs deploy/admin-token; do
    [ ! -e "$made" ] || fail "$made exists, and this test would delete it"
done
! curl -s http://127.0.0.1:7101/pub/health || fail "a cluster runs on the ports of holdfast dev"
command -v docker-compose >/dev/null || docker-compose() { docker compose "$@"; }

work=$(mktemp -d)
export COMPOSE_PROJECT_NAME=holdfast-documents-$$ PROMETHEUS_IMAGE=holdfast-prometheus:$$
cleanup() {
    [ $? -eq 0 ] || cat "$work/said" >&3
    jobs -p | xargs -r kill || true
    wait
    export HOLDFAST_TOKEN=unused
    docker-compose -f deploy/compose.yaml --profile monitoring down --volumes --timeout 2 &>/dev/null
    docker ps -aq --filter ancestor=holdfast-hello | xargs -r docker rm -f >/dev/null
    docker image rm -f holdfast-hello "$PROMETHEUS_IMAGE" &>/dev/null
    rm -rf "$work" deploy/certs deploy/admin-token target/dr-docker target/demo.toml target/diary.tar
}
exec 3>&2
trap cleanup EXIT

# follow PAGE HEADING [BLOCK]: runs a block in this shell, which keeps its variables and jobs.
# $EDIT is a sed script that fills in its placeholders.
follow() {
    say "$1.md: $2"
    block "$@" | sed "${EDIT:-}" >"$work/block"
    rm -f "$work/said"
    . "$work/block" >"$work/said" 2>&1
    sed 's/^/    /' "$work/said"
}

# follow_watch PATTERN PAGE HEADING [BLOCK]: runs a block that never ends, and changes a key until the output has the pattern.
follow_watch() {
    say "$2.md: $3"
    block "${@:2}" >"$work/block"
    # `timeout` passes a signal on to all processes of the block.
    timeout "$WAIT_S" bash -euo pipefail "$work/block" >"$work/watched" 2>&1 &
    local watcher=$!
    wait_until "$WAIT_S" sees_change "$1" || fail "the watch lacks '$1': $(cat "$work/watched")"
    kill "$watcher"
    wait "$watcher" || true
    sed 's/^/    /' "$work/watched"
}
sees_change() { holdfast run --key room-7 --wait -- true && grep -qzP -- "$1" "$work/watched"; }

follow start/quickstart Quickstart
follow start/quickstart "A URL that survives its machine"
said 'key=doc-1 backend='
before=$(holdfast keys show doc-1 --json)
follow start/quickstart "A URL that survives its machine" 2
after=$(holdfast keys show doc-1 --json)
said "key=doc-1 backend=$(jq -r .backend <<<"$after") .*\nmilk\n"
jq -e --argjson before "$before" '.drone != $before.drone and .token > $before.token' <<<"$after" >/dev/null ||
    fail "the key has not moved to the other drone: $after"
follow start/quickstart "A key that survives its leader"
said "key=doc-1 backend=$(jq -r .backend <<<"$after") "
follow start/quickstart Processes
said 'room-1 has token \d+'
follow start/quickstart Processes 2
said '"spawned": false'
follow start/quickstart Containers
follow start/quickstart Containers 2
said 'a container holds room-2'
follow start/quickstart "Locks without drones"
said '(?s)begins.*ends.*begins.*ends'
follow_watch '(?s)acquired  room-7 by .*released  room-7  token' guides/locks "Watch keys"
follow_watch 'data: \{"kind":"acquired".*"name":"room-7"' guides/locks "Watch keys" 2

# In a copy, so that nothing is installed into the repository.
mkdir -p "$work"/copy/{docs,node_modules}
cp -r --parents controller/client/{js,python} "$work/copy"
(
    cd "$work/copy"
    export npm_config_offline=true npm_config_audit=false npm_config_update_notifier=false
    follow ../controller/client/js/README "Holdfast for JavaScript"
    node --input-type=module -e 'import { Client } from "holdfast-client"; await new Client().keys();'
    follow ../controller/client/python/README "Holdfast for Python"
    python3 -c 'import holdfast; holdfast.Client().keys()'
)
follow start/quickstart Stop

follow start/quickstart Quickstart
# In another directory, so that its file is not written into the repository.
block guides/templates "Store a template" >"$work/block"
(cd "$work" && bash -euo pipefail block >said 2>&1)
check "the recommended template starts as it is" "$(holdfast keys show doc-7 --json | jq -r .name)" doc-7
follow guides/files "Try it"
said '(?s)(started with token \d+\n).*\1started with token \d+\n'
follow guides/files "Stop a key"
oldest=$(holdfast files history diary --json | jq -r '.[-1].id')
EDIT="s/ ID / $oldest /" follow guides/files "Go back to an earlier save"
said 'are restored from the save'
follow guides/files Checkpoints
said 'are saved as before-upgrade'
follow guides/files "Fork a key"
said 'are copied from diary'
follow guides/files "Export and import"
check "the export has the restored file" "$(tar -xOf target/diary.tar | grep -c 'started with token')" 1
said 'imported the save'
follow guides/files Delete
said '(?s)diary +deleted.*diary-2 +saved'
kill %?dev && wait

# This machine's Prometheus stands in for the official image, so that no registry is needed.
mkdir -p "$work/image/data/prometheus"
cp "$(command -v prometheus)" "$work/image/"
cat >"$work/image/Dockerfile" <<'END'
FROM holdfast:dev
COPY prometheus /bin/
COPY --chown=65532 data/ /
HEALTHCHECK NONE
ENTRYPOINT ["prometheus"]
END
docker build --quiet --tag "$PROMETHEUS_IMAGE" "$work/image" >/dev/null

is_scraped() { sleep 1 && [[ $(curl -s 'http://10.77.0.41:9090/api/v1/query?query=sum(up)') == *'"6"'* ]]; }
are_healthy() { sleep 1 && [ "$(docker ps -q --filter "name=$COMPOSE_PROJECT_NAME" --filter health=healthy | wc -l)" -eq 6 ]; }

follow operating/containers Compose
wait_until "$WAIT_S" is_scraped || fail "Prometheus does not scrape six programs"
follow operating/containers Compose 2
follow operating/containers Compose 3
wait_until "$WAIT_S" are_healthy || fail "not all six containers are healthy with TLS"
say "All checks hold."
