#!/usr/bin/env bash
# Runs a test command, and then names the tests that called `skip` (tests/support/src/skip.rs). The runner counts them as passed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
list=${CARGO_TARGET_DIR:-target}/debug/skipped-tests
report=target/nextest/default/junit.xml

rm -f "$list" "$report"
status=0
"$@" || status=$?
[[ -s $list ]] || exit "$status"

skipped=$(cut -f1 "$list" | sort -u | wc -l)
echo "These $skipped tests were counted as passed, but did not run in full. With CI set they fail."
sort -u "$list" | sed 's/^/    SKIPPED /; s/\t/: /'
if [[ -f $report ]]; then
    count() { grep -m1 '<testsuites ' "$report" | sed -E "s/.* $1=\"([0-9]+)\".*/\1/"; }
    failed=$(($(count failures) + $(count errors)))
    echo "$(($(count tests) - failed - skipped)) passed, $failed failed, $skipped skipped"
fi
exit "$status"
