#!/usr/bin/env bash
# `make test-all`: runs the suites that CI does not, or those in SUITES. It continues after a failure, ends with one line for each
# suite, and fails if any of them has failed.
#
# A suite that has passed on the same sources is not run again, so an interrupted run continues. Delete target/test-all to start over.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

# These need both cores, and run one after the other.
readonly BUSY=(long upgrade planted planted-torture stores install openapi deny)
# These mostly wait for machines and applications, so the suites that only compute run beside them, at the lowest priority.
readonly WAITING=(deploy kubernetes apps) COMPUTING=(model fuzz crates bench)
read -ra suites <<<"${SUITES:-${BUSY[*]} ${WAITING[*]} ${COMPUTING[*]}}"

# The commit and all uncommitted changes. These settings make a suite shorter, so its result then counts only for them.
sources=$({
    git rev-parse HEAD && git diff --binary HEAD && git ls-files -z --others --exclude-standard | xargs -0r sha256sum &&
        echo "${APPS-},${BUGS-},${EXAMPLES-},${FILTER-},${FUZZ_SECONDS-},${MODEL_FLAGS-},${STORES-},${TARGETS-}"
} | sha256sum) || exit
results=target/test-all/${sources:0:12}
mkdir -p "$results" || exit

# run_each NICENESS SUITE...
run_each() {
    local suite began verdict
    for suite in "${@:2}"; do
        if grep -qs ^passed "$results/$suite"; then
            echo "=== make test-$suite has passed on these sources"
            continue
        fi
        echo "=== make test-$suite"
        began=$SECONDS verdict=passed
        nice -n "$1" tests/suites.sh "$suite" </dev/null 2>&1 | tee "$results/$suite.log" || verdict=FAILED
        printf '%s %5d s  make test-%s\n' "$verdict" $((SECONDS - began)) "$suite" >"$results/$suite"
    done
}

busy=() waiting=() computing=()
for suite in "${suites[@]}"; do
    if [[ " ${WAITING[*]} " == *" $suite "* ]]; then
        waiting+=("$suite")
    elif [[ " ${COMPUTING[*]} " == *" $suite "* ]]; then
        computing+=("$suite")
    else
        busy+=("$suite")
    fi
done

background=
trap '[[ -z $background ]] || kill -- -"$background"; exit 130' INT TERM HUP
run_each 0 "${busy[@]}"
# With job control, the background suites get a process group that the trap can end.
set -m
run_each 19 "${computing[@]}" >/dev/null &
background=$!
set +m
run_each 0 "${waiting[@]}"
[[ ${#computing[@]} -eq 0 ]] || echo "=== waiting for these suites, which print only to their logs in $results: ${computing[*]}"
wait "$background"

printf '\nThat took %d minutes. The logs are in %s.\n' $((SECONDS / 60)) "$results"
cd "$results" && cat "${suites[@]}" && ! grep -q ^FAILED "${suites[@]}"
