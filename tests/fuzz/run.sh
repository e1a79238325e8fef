#!/usr/bin/env bash
# Runs targets of the fuzzer one after the other, all of them by default, and prints a row for each. See docs/abuse.md.
#
#   tests/fuzz/run.sh PROGRAM SECONDS [TARGET...]
set -euo pipefail

readonly program=$1 seconds=$2
shift 2
# An input fails if it takes longer, or if the process grows larger. A decoder may reserve 256 MiB (DECODED_BYTES_MAX).
readonly INPUT_S_MAX=${INPUT_S_MAX:-30} MEMORY_MIB_MAX=1024
targets=${*:-$("$program" 2>/dev/null)}

failed=0
echo "| target | inputs | edges at the start | edges at the end | last new edge at input |"
echo "| --- | ---: | ---: | ---: | ---: |"
for target in $targets; do
    dir=target/fuzz/$target
    mkdir -p "$dir/corpus"
    if FUZZ_TARGET=$target FUZZ_SEEDS=$dir/corpus "$program" "$dir/corpus" -max_total_time="$seconds" \
        -dict=tests/fuzz/dictionary -print_funcs=0 \
        -timeout="$INPUT_S_MAX" -rss_limit_mb=$MEMORY_MIB_MAX -artifact_prefix="$dir/" >"$dir/log" 2>&1; then
        awk -v target="$target" '$3 == "cov:" {
                inputs = substr($1, 2)
                if ($2 == "INITED") first = $4
                if ($4 > edges) { edges = $4; grown = inputs }
            }
            END { printf "| `%s` | %s | %s | %s | %s |\n", target, inputs, first, edges, grown }' "$dir/log"
    else
        failed=1
        echo "$target FAILED, see $dir/log. To repeat it: FUZZ_TARGET=$target $program INPUT"
        grep -aE -A1 'panicked at|ERROR: libFuzzer|Test unit written' "$dir/log" | cut -c1-300 || true
    fi
done
exit $failed
