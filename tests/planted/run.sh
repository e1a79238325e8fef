#!/usr/bin/env bash
# `make test-planted`: plants each bug of raft-store/common/types/src/planted.rs in turn. The test beside it in bugs.txt must pass
# without the bug and fail with it, and `make test` must run that test.
#
#   tests/planted/run.sh NEXTEST_ARGUMENTS...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/tasks.sh

nextest=("${CARGO:-cargo}" nextest run "$@" --color never)
table=$(grep -v '^#' tests/planted/bugs.txt | grep .)
diff <(sed -n '/^bugs! {/,/^}/ s/^    \(\w*\),$/\1/p' raft-store/common/types/src/planted.rs | sort) \
    <(cut -d' ' -f1 <<<"$table" | sort -u) || { echo "bugs.txt must name exactly the bugs of planted.rs." >&2 && exit 1; }

"${nextest[@]}" -E "($(tier quick)) & test(/::($(cut -d' ' -f2 <<<"$table" | sort -u | paste -sd '|'))$/)"

# A property test would save its failure in the source tree, where it looks like a failure of the real code.
export PROPTEST_DISABLE_FAILURE_PERSISTENCE=1

failed=0
echo "| bug | noticed by |"
echo "| --- | --- |"
while read -r bug test; do
    output=$(PLANTED_BUG=$bug "${nextest[@]}" -E "($(tier quick)) & test(/::$test$/)" 2>&1 </dev/null) || true
    if grep -q "^ *FAIL .*::$test$" <<<"$output"; then
        echo "| \`$bug\` | \`$test\` |"
    else
        echo "| \`$bug\` | **nothing** |"
        failed=1
    fi
done <<<"$table"
exit $failed
