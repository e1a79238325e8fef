#!/usr/bin/env bash
# `make test-planted-torture`: bugs in saving a running backend's files and in the built-in store, planted in the real programs. The
# torture must pass without a bug, and with each it must report the violation beside it. A run stops at its first violation. Needs root.
#
#   tests/planted/torture.sh TORTURE_COMMAND...
set -euo pipefail

torture=("$@")

# run STORE MINUTES
run() {
    local flags=(--focus files --minutes "$2")
    [ "$1" = s3 ] || flags+=(--built-in-store)
    "${torture[@]}" "${flags[@]}" 2>&1 </dev/null
}

for store in s3 built-in; do
    if ! said=$(run "$store" 1); then
        echo "the torture does not pass on the $store store without a bug: $said" >&2
        exit 1
    fi
done
failed=0
echo "| bug | the torture reports | after |"
echo "| --- | --- | --- |"
while read -r bug store violation; do
    SECONDS=0
    said=$(PLANTED_BUG=$bug run "$store" 5) || true
    if grep -q "^- $violation" <<<"$said"; then
        echo "| \`$bug\` | $violation | $SECONDS s |"
    else
        echo "| \`$bug\` | **nothing** | |"
        echo "$said" >&2
        failed=1
    fi
done <<'BUGS'
ResponseDoesNotWait s3 an acknowledged write is lost
SaveBeginsTooEarly s3 an acknowledged write is lost
CaptureWithoutStop s3 files that never existed
CommitIgnoresToken s3 an acknowledged write is lost
TunnelDoesNotWait s3 an acknowledged write is lost
CommitOnOneCopy built-in a copy lacks an acknowledged write
ManifestBeforePacks built-in a copy lacks an acknowledged write
EmptyDiskIsComplete built-in a copy lacks an acknowledged write
BUGS
exit $failed
