#!/usr/bin/env bash
# `make test-openapi`: installs schemathesis below target/, and runs it against a disposable cluster. Arguments are passed to it.
set -euo pipefail
cd "$(dirname "$0")"
readonly VENV=../../target/schemathesis

if ! cmp -s requirements.txt $VENV/requirements.txt; then
    python3 -m venv --clear $VENV
    $VENV/bin/pip install --quiet --disable-pip-version-check --requirement requirements.txt
    cp requirements.txt $VENV/
fi
# Requests name random hosts as members, so the cluster gets a network without a way out. The PID namespace ends all processes.
PATH="$PATH:/usr/sbin:/sbin" exec unshare --map-root-user --net --pid --mount-proc --kill-child \
    sh -c 'ip link set lo up && exec "$@"' sh $VENV/bin/python -B cluster.py "$@"
