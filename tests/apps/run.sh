#!/usr/bin/env bash
# `make test-apps`: installs the applications below target/, starts them with the commands of the manual, and
# uses them in Chromium. The test `customers` runs docs/guides/apps.md instead, and needs only Gitea, which is installed into
# GITEA_PREFIX unless it is there. The test `databases` runs databases.sh. Both need root.
# The arguments select tests; by default all run. Screenshots and logs go to target/apps.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
readonly VENV=$PWD/target/tools/apps OUTPUT=$PWD/target/apps GITEA=${GITEA_PREFIX:-$PWD/target/tools/gitea}

customers() (
    if [ ! -x "$GITEA/bin/gitea" ]; then
        command -v micromamba >/dev/null || fail "micromamba is missing. Install it, so that Gitea can be fetched from conda-forge."
        micromamba create --yes --quiet --prefix "$GITEA" --override-channels -c conda-forge gitea=1.25.5
    fi
    work=$OUTPUT/customers
    mkdir -p "$work"
    block guides/apps "Start a cluster" 2 >"$work/cluster.block"
    block guides/apps "Describe the application" >"$work/template.block"
    block guides/apps "Add customers" >"$work/customers.block"
    block guides/apps "Run a command" >"$work/push.block"
    block guides/apps "Destroy the machine" >"$work/destroy.block"
    block guides/apps "Undo a mistake" 1 >"$work/mistake.block"
    block guides/apps "Undo a mistake" 2 >"$work/restore.block"
    block guides/apps "Fork a workspace" 1 >"$work/workspace.block"
    block guides/apps "Fork a workspace" 2 >"$work/fork.block"
    block guides/apps "Delete a customer" >"$work/delete.block"
    block guides/apps Stop >"$work/stop.block"
    PATH=$GITEA/bin:$PATH run_sealed customers
)

databases() {
    mkdir -p "$OUTPUT/databases"
    block guides/code PHP >"$OUTPUT/databases/php.block"
    run_sealed databases
}

# run_sealed NAME: runs tests/apps/NAME.sh in namespaces like those at the end of this file, but as the real root
# and with a /run of its own.
run_sealed() (
    [ "$EUID" -eq 0 ] || fail "the test $1 isolates its backends, which needs root"
    mkdir -p "$OUTPUT/$1"
    unset "${!HOLDFAST_@}" "${!GIT_@}" "${!XDG_@}" "${!PG@}" "${!MYSQL_@}" http_proxy all_proxy ALL_PROXY
    env HOME="$OUTPUT/home" PATH="$PWD/target/debug:$PATH:/usr/sbin:/sbin" \
        unshare --net --pid --mount-proc --kill-child \
        sh -c 'ip link set lo up && mount -t tmpfs tmpfs /run && "$@"' sh "tests/apps/$1.sh" "$OUTPUT/$1"
)

rm -rf "$OUTPUT"
mkdir -p "$OUTPUT/home"
in_browser=()
for name in "$@"; do
    case $name in
        customers | databases) "$name" ;;
        *) in_browser+=("$name") ;;
    esac
done
if [ $# -eq 0 ]; then
    customers
    databases
elif [ ${#in_browser[@]} -eq 0 ]; then
    exit 0
fi

if ! cmp -s tests/apps/requirements.txt "$VENV/requirements.txt"; then
    python3 -m venv --clear "$VENV"
    "$VENV/bin/pip" install --quiet --disable-pip-version-check --requirement tests/apps/requirements.txt
    cp tests/apps/requirements.txt "$VENV/"
fi

block guides/templates "Run JupyterLab and Datasette" 2 >"$OUTPUT/jupyterlab-password.sh"
block reference/applications JupyterLab >"$OUTPUT/jupyterlab.sh"
block reference/applications Streamlit >"$OUTPUT/streamlit.sh"
block reference/applications Datasette >"$OUTPUT/datasette.sh"
block guides/templates "At a key URL" 1 >"$OUTPUT/lab-template.sh"
block guides/templates "At a key URL" 2 >"$OUTPUT/data-template.sh"

# The settings of whoever runs the test must not apply.
unset "${!HOLDFAST_@}" "${!JUPYTER_@}" "${!STREAMLIT_@}" "${!XDG_@}"
export HOME=$OUTPUT/home PATH=$PWD/target/debug:$VENV/bin:$PATH:/usr/sbin:/sbin
# In a network of its own, the ports of `holdfast dev` are free, and neither the browser nor an application can reach another
# host. The PID namespace ends all processes.
exec unshare --map-root-user --net --pid --mount-proc --kill-child \
    sh -c 'ip link set lo up && "$@"' sh python -B tests/apps/applications.py "$OUTPUT" "${in_browser[@]}"
