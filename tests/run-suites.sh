#!/usr/bin/env bash
# `make test-all`: runs each argument as a target of make, with the variables that follow its name. It continues after a
# failure, ends with one line for each suite, and fails if any of them has failed.
set -uo pipefail
trap 'exit 130' INT

results=()
code=0
for suite in "$@"; do
    read -ra words <<<"$suite"
    echo "=== make $suite"
    began=$SECONDS
    if "${MAKE:-make}" "${words[@]}"; then
        verdict=passed
    else
        verdict=FAILED
        code=1
    fi
    results+=("$(printf '%s %5d s  make %s' "$verdict" $((SECONDS - began)) "$suite")")
done
printf '%s\n' "" "${results[@]}"
exit "$code"
