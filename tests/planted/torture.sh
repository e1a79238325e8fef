#!/usr/bin/env bash
# `make test-planted-torture`: bugs in reads, in saving a running backend's files and in the built-in store, planted in the real
# programs. The torture must pass without a bug, and with each it must report a violation beside it. Needs root.
#
#   tests/planted/torture.sh TORTURE_COMMAND...
set -euo pipefail

torture=("$@")

# run KIND MINUTES. A run stops at its first violation of exclusion or durability.
run() {
    local flags=(--focus files --minutes "$2")
    case $1 in
        built-in) flags+=(--built-in-store) ;;
        slow-peers) flags=(--schedule tests/planted/slow-peers.json --minutes 1) ;;
    esac
    "${torture[@]}" "${flags[@]}" 2>&1 </dev/null
}

for kind in slow-peers s3 built-in; do
    if ! said=$(run "$kind" 1); then
        echo "the torture does not pass with $kind without a bug: $said" >&2
        exit 1
    fi
done
failed=0
echo "| bug | the torture reports | after |"
echo "| --- | --- | --- |"
# The judge of exclusion reads the list of keys too. If that read is stale, a new backend seems to run without its key, and the run stops.
while read -r bug kind violations; do
    SECONDS=0
    said=$(PLANTED_BUG=$bug run "$kind" 5) || true
    if violation=$(grep -Pom 1 "^- \K($violations)" <<<"$said"); then
        echo "| \`$bug\` | $violation | $SECONDS s |"
    else
        echo "| \`$bug\` | **nothing** | |"
        echo "$said" >&2
        failed=1
    fi
done <<'BUGS'
ReadJoinsBegunConfirmation slow-peers a read has missed an acknowledged acquisition|.* after its key was not its own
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
