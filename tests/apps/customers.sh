#!/usr/bin/env bash
# Runs the blocks of docs/guides/apps.md in one shell, checks what each has done, and prints a transcript.
# `tests/apps/run.sh customers` puts the blocks into the directory that is the argument, and provides Gitea and the namespaces.
set -euo pipefail
. tests/deploy/lib.sh
. tests/deploy/documents.sh
readonly work=$1
cd "$work"
# The guide sets these.
acme='' password=''
# The logs outlast the cluster.
export HOLDFAST_DEV_DATA_DIR=$work/cluster
# Seconds. It is generous because the machine may be busy.
readonly PATIENCE_S=120

# run NAME: prints a block, runs it in this shell, and prints its output, which `said` then searches.
run() {
    printf '\n'
    sed 's/^/> /' "$1.block"
    # A new file, since a job in the background may still write to the last one.
    rm -f said
    is_in_block=yes
    # shellcheck source=/dev/null
    . "./$1.block" </dev/null >said 2>&1
    is_in_block=''
    cat said
}

# A block that fails ends the shell while its output is still redirected.
exec 3>&2
trap '[ -z "${is_in_block:-}" ] || { cat said; echo "  ✗ this block has failed; the logs are in $work/cluster"; } >&3 2>&3' EXIT

status_of() { curl -sS --max-time "$PATIENCE_S" -o /dev/null -w '%{http_code}' "$1"; }
drone_of() { holdfast keys show "$1" --json | jq -r .drone; }
within() { holdfast keys exec "$1" -- "${@:2}" </dev/null; }
globex_is_refused() { [[ $(status_of http://globex.keys.localhost:7100/api/healthz) == 4?? ]]; }

run cluster
run template

run customers
said '(?s)\n200\n.*\n200\n'
ok "a request without a token starts each customer's Gitea"
secret=$(within acme printenv SECRET_KEY)
others_secret=$(within globex printenv SECRET_KEY)
check "both have a secret" "${#secret} ${#others_secret}" "64 64"
[ "$secret" != "$others_secret" ] || fail "the customers have the same secret"
check "HOME is the key's directory" "$(within acme printenv HOME)" /run/holdfast-data

run push
said "New user 'ann' has been successfully created"
commit=$(git -C site rev-parse HEAD)
check "Gitea's own clone URL has the customer's host" \
    "$(curl -fsS "$acme/api/v1/repos/ann/site" | jq -r .clone_url)" http://acme.keys.localhost:7100/ann/site.git
check "the other customer does not know the user" "$(status_of "http://ann:$password@globex.keys.localhost:7100/api/v1/user")" 401

first_drone=$(drone_of acme)
for disk in cluster/drone-*/; do touch "$disk/mark"; done
run destroy
check "one drone's disk is left" "$(find cluster/drone-*/ -maxdepth 1 -name mark | wc -l)" 1
second_drone=$(drone_of acme)
[ "$second_drone" != "$first_drone" ] || fail "acme is still on $first_drone"
check "the clone from $second_drone has the commit" "$(git -C clone rev-parse HEAD)" "$commit"
check "the secret has followed the key" "$(within acme printenv SECRET_KEY)" "$secret"
check "the other customer is served" "$(status_of http://globex.keys.localhost:7100/api/healthz)" 200

run mistake
check "the repository is gone" "$(status_of "$acme/api/v1/repos/ann/site")" 404
run restore
said "$commit\\trefs/heads/main"
ok "the restore has brought the commit back"

run workspace
run fork
said 'pip \S+ from /run/holdfast-data/venv/'
ok "the fork uses its virtualenv"
check "each workspace has its own notes" "$(within agent-1 cat notes), $(within agent-2 cat notes)" "plan A, plan B"

run delete
wait_until 15 globex_is_refused || fail "the deleted customer's host is still served"
ok "the deleted customer's host is refused"
keys=$(holdfast keys list --all)
[[ $keys == *acme.keys.localhost* && $keys != *globex* ]] || fail "only globex should be gone: $keys"
ok "requests have not brought the key back"
check "its variables are gone" "$(holdfast keys env globex --json | jq -c .env)" '{}'
check "the remaining customer is served" "$(status_of "$acme/api/v1/repos/ann/site")" 200

run stop
