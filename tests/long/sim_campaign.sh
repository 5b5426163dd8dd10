#!/usr/bin/env bash
# sim_campaign.sh KIND-FIRST-LAST: one piece of `make sim-campaign`. Prints TAP. B: the object tree.
cd "$(dirname "$0")/../.." || exit 1
IFS=- read -r kind first last <<<"${1:?name a piece, such as hub-1-50000}"
words=("--$kind" --from "$first" --seeds "$((last - first + 1))")
told=$("${B:-build/release}/tests/sim/sim" "${words[@]}" 2>&1) || printf 'not '
echo "ok 1 - sim ${words[*]}"
echo "# ${told//$'\n'/$'\n'# }"
echo 1..1
