#!/usr/bin/env bash
# `make test-all`: runs every suite outside `make test` that takes under an hour. It continues after a failure, ends with one line for
# each suite, and fails if any of them has failed.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
readonly RESULTS=target/test-all/results BACKGROUND_LOG=target/test-all/background.log

# run PRIORITY TARGET…
run() {
    local priority=$1 suite began verdict
    shift
    for suite in "$@"; do
        echo "=== make $suite"
        began=$SECONDS verdict=passed
        nice -n "$priority" "${MAKE:-make}" "$suite" </dev/null || verdict=FAILED
        printf '%s %5d s  make %s\n' "$verdict" $((SECONDS - began)) "$suite" >>"$RESULTS"
    done
}

mkdir -p "${RESULTS%/*}"
: >"$RESULTS"
trap 'exit 130' INT TERM

# It builds all that the next ones start.
run 0 test-long

# The suites that only compute get the time in which the others wait. They have a process group of their own, for the trap.
set -m
run 19 test-bench released fuzz model &>"$BACKGROUND_LOG" &
background=$!
set +m
trap 'kill -- "-$background" 2>/dev/null; exit 130' INT TERM
run 0 deny test-deploy test-upgrade
# These leave programs with planted bugs in target/release. The next ones begin with `make build`, which replaces them.
run 0 sensitivity-tests sensitivity-torture
run 0 test-openapi test-apps test-kubernetes test-stores

echo "=== waiting for the suites in $BACKGROUND_LOG"
wait "$background"
trap 'exit 130' INT TERM
cat "$BACKGROUND_LOG"

echo
cat "$RESULTS"
! grep -q ^FAILED "$RESULTS"
