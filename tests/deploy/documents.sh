# shellcheck shell=bash
# Takes commands from the documents. To be sourced after deploy/lib.sh, by a script that has a directory $work.

# block PAGE HEADING [NUMBER]: prints the first, or that, block of code below a heading of docs/PAGE.md, without prompts.
block() {
    awk -v heading="$2" -v wanted="${3:-1}" -v used="$work/used" '
        /^ *```/ {
            inside = !inside
            indent = index($0, "`")
            taken = inside && title == heading && ++number == wanted
            if (taken) { found = 1; print FILENAME ":" FNR >>used }
            next
        }
        !inside && sub(/^#+ /, "") { title = $0 }
        taken { $0 = substr($0, indent); sub(/^\$ /, ""); print }
        END { exit !found }' "docs/$1.md" || fail "docs/$1.md has no block ${3:-1} below '$2'"
}

# all_were_run PAGE...: fails if a page has a block of commands that no one has asked for.
all_were_run() {
    local page
    for page; do
        check "all commands of docs/$page.md were run" \
            "$(grep -Hn '```sh$' "docs/$page.md" | cut -d: -f1,2 | grep -vxFf "$work/used")" ""
    done
}

# said PATTERN: the output of the last block has it.
said() { grep -qzP -- "$1" "$work/said" || fail "the output lacks '$1'"; }
