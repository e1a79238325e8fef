#!/usr/bin/env bash
# `make test-planted`: applies each patch of this folder in turn, or those in BUGS. Each test that a patch names must pass
# without it and fail with it, and `make test` must run that test.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/planted/lib.sh

# tests_of BUG: prints PACKAGE TARGET TEST for each test that must catch it.
tests_of() {
    sed -n 's/^Caught-by: //p' "$PATCHES/$1.patch" | grep . || { echo "$1.patch names no test." >&2 && return 1; }
}

# build PACKAGE TARGET
# shellcheck disable=SC2317,SC2329 # `quietly` calls it
build() {
    # Only this package's tests start programs of other packages.
    if [[ $1 == holdfast-tests ]]; then
        build_programs || return
    fi
    cargo test --no-run --package "$1" "$2"
}

# run_test PACKAGE TARGET TEST. It also fails if the quick tier has no such test.
run_test() {
    cargo nextest run --color never --no-tests fail --package "$1" "$2" -E "($quick) & test(/(^|::)$3$/)"
}

quick=$(tier quick)
bugs=$(selected_bugs)
# Bugs of one test program follow each other, in the order of their files, so that few crates change from one to the next.
bugs=$(for bug in $bugs; do
    tests=$(tests_of "$bug") || exit
    read -r package target _ <<<"$tests"
    echo "$package $target $(grep -m 1 '^+++ ' "$PATCHES/$bug.patch") $bug"
done | sort | awk '{ print $NF }')
enter_copy

# A property test would save its failure, and try that case first with the next bug.
export PROPTEST_DISABLE_FAILURE_PERSISTENCE=1

while read -r package target test; do
    echo "Without a bug: $package $test" >&2
    quietly build "$package" "$target"
    quietly run_test "$package" "$target" "$test" ||
        { echo "$test must pass without a bug, and be in tests/tiers/quick.txt." >&2 && exit 1; }
done < <(for bug in $bugs; do tests_of "$bug"; done | sort -u)

failed=0
echo "| bug | test | result |"
echo "| --- | --- | --- |"
for bug in $bugs; do
    apply_bug "$bug"
    while read -r package target test; do
        if ! quietly build "$package" "$target"; then
            result="**does not compile**" failed=1
        elif ! output=$(run_test "$package" "$target" "$test" 2>&1 </dev/null) && grep -Eq "^ *FAIL .*[: ]$test$" <<<"$output"; then
            result=caught
        else
            echo "$output" >&2
            result="**not caught**" failed=1
        fi
        echo "| \`$bug\` | \`$test\` | $result |"
    done < <(tests_of "$bug")
    apply_bug "$bug" --reverse
done
exit $failed
