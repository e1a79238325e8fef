#!/usr/bin/env bash
# A part of `make sensitivity`: bugs in saving a running backend's files, planted in the real programs. The torture must pass without a
# bug, and with each it must report the violation beside it. A run stops at its first violation. Needs root.
#
#   tests/planted/torture.sh TORTURE_COMMAND...
set -euo pipefail

if ! said=$("$@" --focus files --minutes 1 2>&1 </dev/null); then
    echo "the torture does not pass without a bug: $said" >&2
    exit 1
fi
failed=0
echo "| bug | the torture reports | after |"
echo "| --- | --- | --- |"
while read -r bug violation; do
    SECONDS=0
    said=$(PLANTED_BUG=$bug "$@" --focus files --minutes 5 2>&1 </dev/null) || true
    if grep -q "^- $violation" <<<"$said"; then
        echo "| \`$bug\` | $violation | $SECONDS s |"
    else
        echo "| \`$bug\` | **nothing** | |"
        echo "$said" >&2
        failed=1
    fi
done <<'BUGS'
ResponseDoesNotWait an acknowledged write is lost
SaveBeginsTooEarly an acknowledged write is lost
CaptureWithoutStop files that never existed
CommitIgnoresToken an acknowledged write is lost
TunnelDoesNotWait an acknowledged write is lost
BUGS
exit $failed
