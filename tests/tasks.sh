# shellcheck shell=bash
# What suites.sh and bench/run.sh share. A task is a function `task_NAME`, with its description after `##`.

cargo() { command "${CARGO:-cargo}" "$@"; }
make() { command make --no-print-directory "$@"; }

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
