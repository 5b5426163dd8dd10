#!/usr/bin/env bash
# Runs ruff, mypy, shellcheck and clang-tidy on the files that were added after the commit below,
# committed or not. Older files are exempt, also after a move. import-linter checks the order of the
# Python package.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
last_exempt=833f3ff
bin=build/venv-oracle/bin

if ! old=$(git ls-tree -r -z --name-only "$last_exempt" 2>/dev/null | tr '\0' '\n') ||
    [ -z "$old" ]; then
    echo "lint: commit $last_exempt is not in this clone, so new files cannot be told from old" \
        "ones. Use a full clone (git fetch --unshallow)." >&2
    exit 1
fi
# A file that has moved keeps its exemption. Its includes change with it, so it may be little alike.
renames=(-M20% -l0 --diff-filter=R --name-status)
old=$({ echo "$old"; git log --reverse --topo-order --format= "${renames[@]}" "$last_exempt.."
        git diff "${renames[@]}" HEAD; } | awk -F '\t' '
    function name(path) { sub(".*/", "", path); return path }
    NF == 1 || ($2 in old && name($2) == name($3)) { old[$NF]; print $NF }')
now=$(git ls-files -z --cached --others --exclude-standard | tr '\0' '\n') || exit 1

python=() shell=() c=()
declare -A typed=()    # source files by folder, because scripts of two folders may share a name
while IFS= read -r file; do
    [ -f "$file" ] || continue
    IFS= read -r first_line <"$file"
    case "$file:$first_line" in
        *.py:* | *.pyi:* | *:'#!'*python*)
            python+=("$file")
            case "$file" in
                tests/runner/test_*) ;;
                tests/runner/*) typed[tests/runner]+=$file$'\n' ;;
                tests/*) ;;
                python/viaduct/*) typed[python/viaduct]+=$file$'\n' ;;
                *) typed[$(dirname "$file")]+=$file$'\n' ;;
            esac ;;
        *.sh:* | *.bash:* | *:'#!'*[/\ ]sh | *:'#!'*[/\ ]sh\ * | *:'#!'*bash*) shell+=("$file") ;;
        *.[ch]:* | *.cu:* | *.cuh:*) c+=("$file") ;;
    esac
done < <(grep -vxFf <(echo "$old") <<<"$now" | sort -u)

status=0
check() {    # name, command
    "${@:2}" || { echo "lint: $1 failed" >&2; status=1; }
}
# shellcheck disable=SC2317
quietly() {
    local said
    said=$("$@" 2>&1) || { echo "$said"; return 1; }
}

bash tests/oracle/venv.sh lint || exit 1
if [ ${#python[@]} -gt 0 ]; then
    check ruff "$bin/ruff" check -q --config ruff.toml --output-format concise -- "${python[@]}"
fi
# mypy checks its cache against the hash of each source. A new clone starts from that of the last.
mypy_cache() {
    cat mypy.ini tests/constraints.txt | python3 tests/runner/cache.py "$1" mypy build/mypy-cache
}
first_run=false
[ -d build/mypy-cache ] || [ ${#typed[@]} -eq 0 ] || { first_run=true; mypy_cache restore; }
for folder in "${!typed[@]}"; do
    mapfile -t files <<<"${typed[$folder]%$'\n'}"
    check mypy "$bin/python" -m mypy --config-file mypy.ini --no-error-summary \
        --scripts-are-modules -- "${files[@]}"
done
if $first_run; then mypy_cache save; fi
PYTHONPATH=python check import-linter quietly "$bin/lint-imports" --no-cache
if [ ${#shell[@]} -gt 0 ]; then
    check shellcheck shellcheck -x -f gcc -- "${shell[@]}"
    # shellcheck disable=SC2016
    check "the limit of 100 columns" awk \
        'length > 100 {print FILENAME ":" FNR ": too long"; bad = 1} END {exit bad}' "${shell[@]}"
fi
if [ ${#c[@]} -gt 0 ]; then    # make knows the flags of each file
    check clang-tidy make -s -k --no-print-directory "${c[@]/#/tidy/}"
fi
exit $status
