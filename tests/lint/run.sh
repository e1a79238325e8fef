#!/usr/bin/env bash
# Lints the Python, JavaScript and shell files that exempt.txt does not list, and checks the types of those that are not tests.
# It needs no git. `make check` installs the tools and runs it. ESLint and tsc are Debian's, whatever else is in PATH:
# later versions take other options.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
readonly HERE=tests/lint TOOLS=target/tools/lint
status=0

while read -r file; do
    [[ $file == \#* || -f $file ]] || { echo "$HERE/exempt.txt: there is no $file: correct or remove its line" >&2 && status=1; }
done <"$HERE/exempt.txt"

shell=() python=() javascript=()
while IFS= read -r file; do
    first=
    [[ ${file##*/} == *.* ]] || read -r -n 200 first <"$file" || true
    if [[ $file == *.sh || $first =~ ^#!.*[/\ ](ba|da)?sh($|\ ) ]]; then
        shell+=("$file")
    elif [[ $file == *.py || $first == '#!'*python* ]]; then
        python+=("$file")
    elif [[ $file =~ \.[cm]?js$ ]]; then
        javascript+=("$file")
    fi
done < <(find . \( -name target -o -name node_modules -o -name .git -o -name .demo -o -name .venv -o -path ./tests/fixtures \) \
    -prune -o -type f -printf '%P\n' | grep -vxFf "$HERE/exempt.txt" | sort)

is_test() { [[ /$1 == */tests/* ]]; }

# tsc also reports on the files that its argument imports, and has no option against that: drop what it says about exempt ones.
check_javascript_types() {
    local output
    output=$(/usr/bin/tsc --allowJs --checkJs --noEmit --strict --skipLibCheck --pretty false --target es2022 --module es2022 \
        --moduleResolution node16 --typeRoots "$HERE" "$HERE/node.d.ts" "$1" 2>&1) && return
    awk -F '(' 'NR == FNR { exempt[$0]; next } !/^ / { skip = $1 in exempt } !skip { print; failed = 1 } END { exit failed }' \
        "$HERE/exempt.txt" - <<<"$output"
}

echo "lint-scripts: ${#shell[@]} shell, ${#python[@]} Python and ${#javascript[@]} JavaScript files"
printf '%s\0' "${shell[@]}" | xargs --null --max-args=4 --max-procs="$(nproc)" shellcheck --external-sources || status=1
"$TOOLS/bin/ruff" check --quiet --no-cache --isolated --target-version py311 --select E4,E7,E9,F,B "${python[@]}" || status=1
for file in "${python[@]}"; do
    # Exempt modules may lack annotations, so calling an untyped function is allowed.
    is_test "$file" || MYPYPATH=controller/client/python/src "$TOOLS/bin/mypy" --strict --allow-untyped-calls \
        --follow-imports silent --python-version 3.11 --no-error-summary --cache-dir "$TOOLS/cache" "$file" || status=1
done
# A Node that is not Debian's does not look for modules where Debian's ESLint has them.
NODE_PATH=/usr/share/nodejs /usr/bin/eslint --no-eslintrc --no-ignore --config "$HERE/eslintrc.json" \
    --format unix "${javascript[@]}" || status=1
for file in "${javascript[@]}"; do
    is_test "$file" || check_javascript_types "$file" || status=1
done
exit "$status"
