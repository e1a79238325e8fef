#!/usr/bin/env bash
# `make test-all`: runs every suite outside `make test` that takes under an hour. It continues after a failure, ends with one line for
# each suite, and fails if any of them has failed.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
readonly RESULTS=target/test-all/results BACKGROUND_LOG=target/test-all/background.log

# run PRIORITY SUITE…: each suite is a target of make, with the variables that follow its name.
run() {
    local priority=$1 suite words began verdict
    shift
    for suite in "$@"; do
        read -ra words <<<"$suite"
        echo "=== make $suite"
        began=$SECONDS verdict=passed
        nice -n "$priority" "${MAKE:-make}" "${words[@]}" </dev/null || verdict=FAILED
        printf '%s %5d s  make %s\n' "$verdict" $((SECONDS - began)) "$suite" >>"$RESULTS"
    done
}

mkdir -p "${RESULTS%/*}"
: >"$RESULTS"
trap 'exit 130' INT TERM

# These build all that the next ones start.
run 0 test-long doc deny lint-bench deb test-stores

# The suites that only compute get the time in which the others wait. They have a process group of their own, for the trap.
set -m
run 19 released fuzz model &>"$BACKGROUND_LOG" &
background=$!
set +m
trap 'kill -- "-$background" 2>/dev/null; exit 130' INT TERM
# A shorter torture has no lasting faults.
run 0 test-openapi test-apps test-kubernetes "torture MINUTES=15" test-deploy
echo "=== waiting for the suites in $BACKGROUND_LOG"
wait "$background"
trap 'exit 130' INT TERM
cat "$BACKGROUND_LOG"

# Those with planted bugs come last, since they leave such programs in target/release until the next build.
run 0 test-upgrade sensitivity-tests sensitivity-torture build

echo
cat "$RESULTS"
! grep -q ^FAILED "$RESULTS"
