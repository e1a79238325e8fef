#!/usr/bin/env bash
# `make test-planted-torture`: bugs in reads, in saving a running backend's files and in the built-in store, planted in the real
# programs. The torture must pass without a bug, and with each it must report a violation beside it. BUGS selects some. Needs root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/planted/lib.sh

# The judge of exclusion reads the list of keys too. If that read is stale, a new backend seems to run without its key, and the run stops.
readonly TABLE='read-joins-begun-confirmation slow-peers a read has missed an acknowledged acquisition|.* after its key was not its own
response-does-not-wait s3 an acknowledged write is lost
tunnel-does-not-wait s3 an acknowledged write is lost
save-begins-too-early s3 an acknowledged write is lost
capture-without-stop s3 files that never existed
manifest-before-packs built-in a copy lacks an acknowledged write
empty-disk-is-complete built-in a copy lacks an acknowledged write
commit-ignores-token s3 an acknowledged write is lost
commit-on-one-copy built-in a copy lacks an acknowledged write'

# run KIND MINUTES. A run stops at its first violation of exclusion or durability.
run() {
    local flags=(--focus files --minutes "$2")
    case $1 in
        built-in) flags+=(--built-in-store) ;;
        slow-peers) flags=(--schedule tests/planted/slow-peers.json --minutes 1) ;;
    esac
    target/debug/torture "${flags[@]}" 2>&1 </dev/null
}

bugs=$(selected_bugs)
if [[ -z ${BUGS-} ]]; then
    rows=$TABLE
else
    rows=$(grep -Fwf <(echo "$bugs") <<<"$TABLE") || { echo "The torture looks for none of these bugs." >&2 && exit 2; }
fi
enter_copy

build_programs
kinds=$(cut -d' ' -f2 <<<"$rows" | sort -u)
for kind in $kinds; do
    quietly run "$kind" 1 || { echo "The torture does not pass with $kind without a bug." >&2 && exit 1; }
done

failed=0
echo "| bug | the torture reports | after |"
echo "| --- | --- | --- |"
while read -r bug kind violations; do
    apply_bug "$bug"
    if quietly build_programs; then
        SECONDS=0
        said=$(run "$kind" 5) || true
        if violation=$(grep -Pom 1 "^- \K($violations)" <<<"$said"); then
            echo "| \`$bug\` | $violation | $SECONDS s |"
        else
            echo "| \`$bug\` | **nothing** | |"
            echo "$said" >&2
            failed=1
        fi
    else
        echo "| \`$bug\` | **does not compile** | |"
        failed=1
    fi
    apply_bug "$bug" --reverse
done <<<"$rows"
exit $failed
