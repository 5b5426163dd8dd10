#!/usr/bin/env bash
# tests/gpu/run.sh where there is no GPU: it says so. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh torch >&2 || exit 1
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT
. tests/oracle/bare.sh
n=0 failed=0
check() {   # name, status, what to show when it is not 0
    n=$((n + 1))
    if [ "$2" -eq 0 ]; then echo "ok $n - $1"; else failed=1; echo "not ok $n - $1"; sed 's/^/# /' "$3"; fi
}
CUDA_VISIBLE_DEVICES="" bare tests/gpu/run.sh --out "$dir/none.md" >"$dir/said" 2>&1
rc=$?
[ $rc -eq 2 ] && grep -q 'sees no GPU on this machine.*Nothing was run' "$dir/said" && [ ! -e "$dir/none.md" ]
check "without a GPU it says so, with exit code 2" $? "$dir/said"
bare env PYTHONPATH=tests/e2e python3 -c 'import net; assert net.reason_not()' >"$dir/said" 2>&1
check "without the command ip, tests over several hosts are skipped" $? "$dir/said"
echo "1..$n"
exit $failed
