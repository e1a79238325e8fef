#!/usr/bin/env bash
# `make test-apps`: installs the applications below target/, starts them with the commands of docs/guides/templates.md, and
# uses them in Chromium. The arguments select tests; by default all run. Screenshots and logs go to target/apps.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/deploy/lib.sh
. tests/deploy/documents.sh
readonly VENV=$PWD/target/tools/apps OUTPUT=$PWD/target/apps

if ! cmp -s tests/apps/requirements.txt "$VENV/requirements.txt"; then
    python3 -m venv --clear "$VENV"
    "$VENV/bin/pip" install --quiet --disable-pip-version-check --requirement tests/apps/requirements.txt
    cp tests/apps/requirements.txt "$VENV/"
fi

rm -rf "$OUTPUT"
mkdir -p "$OUTPUT/home"
block guides/templates JupyterLab 1 >"$OUTPUT/jupyterlab-password.sh"
block guides/templates JupyterLab 2 >"$OUTPUT/jupyterlab.sh"
block guides/templates Streamlit >"$OUTPUT/streamlit.sh"
block guides/templates Datasette >"$OUTPUT/datasette.sh"
block guides/templates "At a key URL" 1 >"$OUTPUT/lab-template.sh"
block guides/templates "At a key URL" 2 >"$OUTPUT/data-template.sh"

# The settings of whoever runs the test must not apply.
unset "${!HOLDFAST_@}" "${!JUPYTER_@}" "${!STREAMLIT_@}" "${!XDG_@}"
export HOME=$OUTPUT/home PATH=$PWD/target/release:$VENV/bin:$PATH:/usr/sbin:/sbin
# In a network of its own, the ports of `holdfast dev` are free, and neither the browser nor an application can reach another
# host. The PID namespace ends all processes.
exec unshare --map-root-user --net --pid --mount-proc --kill-child \
    sh -c 'ip link set lo up && "$@"' sh python -B tests/apps/applications.py "$OUTPUT" "$@"
