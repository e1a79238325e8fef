# shellcheck shell=bash
# What the scripts that run tests share. A task is a function `task_NAME`, with its description after `##`.

cargo() { command "${CARGO:-cargo}" "$@"; }
make() { command make --no-print-directory "$@"; }

# Builds what the tests on real processes start. Arguments go to cargo.
# shellcheck disable=SC2120 # most callers have none
build_programs() {
    cargo build --bin=holdfast{,-controller,-drone,-guard,-proxy} --bin=test-{backend,locker,s3} --bin=torture \
        --example={connect,documents,election,fencing,lock} "$@"
}

# run_task SCRIPT COMMAND NAME: runs that task of the script, or lists them all, each after the command that runs it.
run_task() {
    local task=task_${3//-/_}
    if declare -F "$task" >/dev/null; then
        "$task"
        return
    fi
    awk -F '[(].*## ' -v command="$2" '/^task_.*## / {
        name = substr($1, 6)
        gsub(/_/, "-", name)
        printf "  %-32s %s\n", command name, $2
    }' "$1"
    [[ $3 == help ]] || { echo "There is no '$2$3'." >&2 && return 2; }
}

# conda_program NAME: prints the program's path, after installing it from conda-forge if it is not in PATH.
conda_program() {
    local prefix=$PWD/target/tools/$1
    command -v "$1" && return
    if [[ ! -x $prefix/bin/$1 ]]; then
        command -v micromamba >/dev/null || { echo "$1 is missing. Put it in PATH, or install micromamba." >&2 && return 1; }
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$1" >&2 || return
    fi
    echo "$prefix/bin/$1"
}

# Puts cargo-nextest into PATH unless cargo finds it. Compiling it takes some minutes, so conda-forge comes first.
install_nextest() {
    local prefix=$PWD/target/tools/cargo-nextest
    PATH=$PATH:$prefix/bin
    cargo nextest --version &>/dev/null && return
    echo "Installing cargo-nextest into $prefix."
    { command -v micromamba && conda_program cargo-nextest; } >/dev/null ||
        cargo install --debug --locked --root "$prefix" --no-default-features --features default-no-update \
            cargo-nextest@0.9.143
}

# tier quick|integration|long: prints the filterset of those tests.
tier() {
    case $1 in
        quick) echo "($(grep -v '^ *#' tests/tiers/quick.txt)) - $(tier long)" ;;
        integration) echo "not ($(tier quick)) - $(tier long)" ;;
        long) echo "($(grep -v '^ *#' tests/tiers/long.txt))" ;;
    esac | tr '\n' ' '
}
