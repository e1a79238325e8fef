#!/usr/bin/env bash
# `make test-all`: runs every long suite that takes under an hour, or those in SUITES. It continues after a failure, ends with one
# line for each suite, and fails if any of them has failed.
#
# A suite that has passed on the same sources is not run again, so an interrupted run continues. Delete target/test-all to start over.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
read -ra suites <<<"${SUITES:-long bench deny upgrade install openapi apps stores fuzz model planted planted-torture deploy kubernetes}"

# The commit and all uncommitted changes. These settings make a suite shorter, so its result then counts only for them.
sources=$({
    git rev-parse HEAD && git diff --binary HEAD && git ls-files -z --others --exclude-standard | xargs -0r sha256sum &&
        echo "${APPS-},${EXAMPLES-},${FILTER-},${FUZZ_SECONDS-},${MODEL_FLAGS-},${STORES-},${TARGETS-}"
} | sha256sum) || exit
results=target/test-all/${sources:0:12}
mkdir -p "$results" || exit
trap 'exit 130' INT TERM HUP

for suite in "${suites[@]}"; do
    if grep -qs ^passed "$results/$suite"; then
        echo "=== make test-$suite has passed on these sources"
        continue
    fi
    echo "=== make test-$suite"
    began=$SECONDS verdict=passed
    tests/suites.sh "$suite" </dev/null 2>&1 | tee "$results/$suite.log" || verdict=FAILED
    printf '%s %5d s  make test-%s\n' "$verdict" $((SECONDS - began)) "$suite" >"$results/$suite"
done

printf '\nThe logs are in %s.\n' "$results"
cd "$results" && cat "${suites[@]}" && ! grep -q ^FAILED "${suites[@]}"
