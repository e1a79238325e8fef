# shellcheck shell=bash
# Takes commands from the documents. To be sourced after tests/deploy/lib.sh, by a script that has a directory $work.

# block PAGE HEADING [NUMBER]: prints the first, or that, `sh` block below a heading of docs/PAGE.md.
# `make tidy` looks for these three arguments in the scripts to find blocks that no test runs, so write them without variables.
block() {
    awk -v heading="$2" -v wanted="${3:-1}" '
        /^ *```/ {
            inside = !inside
            indent = index($0, "`")
            taken = inside && /```sh$/ && title == heading && ++number == wanted
            if (taken) found = 1
            next
        }
        !inside && sub(/^#+ /, "") { title = $0 }
        taken { print substr($0, indent) }
        END { exit !found }' "docs/$1.md" || fail "docs/$1.md has no block ${3:-1} below '$2'"
}

# said PATTERN: the output of the last block has it.
said() { grep -qzP -- "$1" "$work/said" || fail "the output lacks '$1'"; }
