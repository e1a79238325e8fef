#!/usr/bin/env bash
# Runs docs/start/key-store.md on three machines, takes its lock again after the loss of one, and replaces that one.
# See nspawn.sh for the machines.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
. tests/deploy/nspawn.sh
. tests/deploy/installed.sh
isolate debian-root "" "$@"

for m in 1 2 3; do new_machine "$m"; done
follow 1 start/key-store "Start three controllers"
grep -E 'drone|proxy|backend|files' "$work/said" && fail "init has named a part of the platform"
token=$(token_said)
for m in 2 3; do EDIT="s|TOKEN|$token|" follow "$m" start/key-store "Start three controllers" 2; done
grep -E 'drone|proxy|backend|files' "$work/said" && fail "join has named a part of the platform"
check "no drone has joined" "$(cli drones list --json | jq length)" 0

follow 2 start/key-store "Take a lock"
said '(?m)^refused$'

follow 3 start/key-store "Fence off a stale holder"
said '(?m)^lost$'
read -r old _ new < <(grep -E '^[0-9]+ < [0-9]+$' "$work/said")
follow 1 start/key-store "Fence off a stale holder" 2
last=$(grep -E '^[0-9]+$' "$work/said")
((old < new && new < last)) || fail "the tokens do not grow: $old, $new, $last"
ok "the tokens grow"

healthy 1
follow 1 start/key-store "Run a failover drill"

step "The leader's machine is lost"
quietly cli cluster transfer-leader --to 1
crash 1
follow 2 start/key-store "Take a lock"
said '(?m)^refused$'

step "It is replaced by a controller alone"
admin=2 replace 1
check "every machine has only a controller" "$(on 2 'holdfast machines list --json' | jq -c 'map(.roles) | unique')" '[["controller"]]'
step "All checks hold."
