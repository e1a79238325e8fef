#!/usr/bin/env bash
# Runs targets of the fuzzer one after the other, all of them by default, and prints a row for each. See
# docs/internals/testing.md.
#
#   tests/fuzz/run.sh PROGRAM SECONDS [TARGET...]
#
# Seconds are processor time, so a busy machine does not shorten a run. With FUZZ_STALL_SECONDS a target also ends when it has
# found no new edge for so long. Several targets still find new edges after ten minutes, so long runs pay off.
#
# Binary seeds come from the encoders and the format tests, JSON seeds from tests/fuzz/seeds; a refused seed fails the run. The
# corpus grows in target/fuzz. After a failure, add the input as a test to tests/tests/decoders.rs.
set -euo pipefail

readonly program=$1 seconds=$2 stall_s=${FUZZ_STALL_SECONDS:-$2}
shift 2
# An input fails if it takes longer, or if the process grows larger. A decoder may reserve 256 MiB (DECODED_BYTES_MAX).
readonly INPUT_S_MAX=${INPUT_S_MAX:-30} MEMORY_MIB_MAX=1024
targets=${*:-$("$program" 2>/dev/null)}

# Waits until the fuzzer has ended or has had its time, and returns its status. Sets used_s, edges and grown_s.
finish() {
    local pid=$1 log=$2 now_s reached
    used_s=0 edges=0 grown_s=0
    while sleep 2 && now_s=$(ps -o cputimes= -p "$pid"); do
        used_s=$((now_s))
        reached=$(tail -n 20 "$log" | awk '$3 == "cov:" { edges = $4 } END { print edges + 0 }')
        ((reached <= edges)) || edges=$reached grown_s=$used_s
        if ((used_s >= seconds || used_s - grown_s >= stall_s)); then
            # libFuzzer ends after its present input.
            kill -USR1 "$pid"
            break
        fi
    done
    wait "$pid"
}

trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
failed=0
echo "| target | seconds | inputs | edges reached | last new edge at second |"
echo "| --- | ---: | ---: | ---: | ---: |"
for target in $targets; do
    dir=target/fuzz/$target
    mkdir -p "$dir/corpus"
    FUZZ_TARGET=$target FUZZ_SEEDS=$dir/corpus "$program" "$dir/corpus" -dict=tests/fuzz/dictionary -print_funcs=0 \
        -print_final_stats=1 -timeout="$INPUT_S_MAX" -rss_limit_mb=$MEMORY_MIB_MAX -artifact_prefix="$dir/" >"$dir/log" 2>&1 &
    if finish $! "$dir/log"; then
        inputs=$(awk '/^stat::number_of_executed_units/ { print $2 }' "$dir/log")
        echo "| \`$target\` | $used_s | $inputs | $edges | $grown_s |"
    else
        failed=1
        echo "$target FAILED, see $dir/log. To repeat it: FUZZ_TARGET=$target $program INPUT"
        grep -aE -A1 'panicked at|ERROR: libFuzzer|Test unit written' "$dir/log" | cut -c1-300 || true
    fi
done
exit $failed
