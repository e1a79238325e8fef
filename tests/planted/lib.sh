# shellcheck shell=bash
# What run.sh and torture.sh share. They plant bugs in a copy of the sources, and never in the working tree.

. tests/tasks.sh

readonly PATCHES=$PWD/tests/planted COPY=$PWD/target/planted

# Two runs at once would test each other's bugs. The script starts again under a lock that its children do not inherit.
if [[ -z ${PLANTED_IS_LOCKED-} ]]; then
    mkdir -p "$COPY"
    PLANTED_IS_LOCKED=1 exec flock --close "$COPY.lock" "$PATCHES/${0##*/}"
fi

# Prints the names in BUGS, or those of all patches.
selected_bugs() {
    local bug names
    read -ra names <<<"${BUGS-}"
    ((${#names[@]})) || mapfile -t names < <(basename --suffix=.patch "$PATCHES"/*.patch)
    for bug in "${names[@]}"; do
        [[ -f $PATCHES/$bug.patch ]] || { echo "There is no tests/planted/$bug.patch." >&2 && return 2; }
        echo "$bug"
    done
}

# Makes the copy equal to the tracked files, which also undoes the patch of an interrupted run, and changes into it.
# Cargo goes by dates, so an unchanged file keeps its date and a changed one gets the present time.
enter_copy() {
    local file
    local -A tracked=()
    while IFS= read -rd '' file; do
        [[ -f $file ]] || continue
        tracked[$file]=1
        if ! cmp --silent "$file" "$COPY/$file"; then
            cp --parents --remove-destination "$file" "$COPY"
        fi
    done < <(git ls-files -z)
    ((${#tracked[@]})) || { echo "This suite needs a git checkout." >&2 && return 2; }
    cd "$COPY" || return
    while IFS= read -rd '' file; do
        [[ -n ${tracked[$file]-} ]] || rm -- "$file"
    done < <(find . -path ./target -prune -o -type f -printf '%P\0')
    export CARGO_TARGET_DIR=$COPY/target CARGO_BUILD_BUILD_DIR=$COPY/target
    unset HOLDFAST_TEST_PROGRAMS
}

# apply_bug NAME [--reverse]. If git found the repository around the copy, it would skip every file of the patch and succeed.
apply_bug() {
    env --unset=GIT_DIR --unset=GIT_WORK_TREE GIT_CEILING_DIRECTORIES="${COPY%/*}" \
        git -C "$COPY" apply "${@:2}" "$PATCHES/$1.patch"
}

# quietly COMMAND...: shows the command's output only if it fails.
quietly() {
    local output
    output=$("$@" 2>&1 </dev/null) || { echo "$output" >&2 && return 1; }
}
