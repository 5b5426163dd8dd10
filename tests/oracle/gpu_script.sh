#!/usr/bin/env bash
# tests/gpu/run.sh where there is no GPU: it says so, and with --device cpu runs a few tests and writes its table. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh torch >&2 || exit 1
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT
. tests/oracle/bare.sh
fork_scripts '*tests/oracle/*.py' torch._dynamo
n=0 failed=0
check() {   # name, status, what to show when it is not 0
    n=$((n + 1))
    if [ "$2" -eq 0 ]; then echo "ok $n - $1"; else failed=1; echo "not ok $n - $1"; sed 's/^/# /' "$3"; fi
}
CUDA_VISIBLE_DEVICES="" bare tests/gpu/run.sh --out "$dir/none.md" >"$dir/said" 2>&1
rc=$?
[ $rc -eq 2 ] && grep -q 'sees no GPU on this machine.*Nothing was run' "$dir/said" && [ ! -e "$dir/none.md" ]
check "without a GPU it says so, with exit code 2" $? "$dir/said"
bare tests/gpu/run.sh --device cpu --patience 10 --out "$dir/table.md" >"$dir/said" 2>&1
rc=$?
[ $rc -eq 0 ] && grep -qE '^\| result \| [0-9]+ passed, 0 failed, [0-9]+ not run' "$dir/table.md" && grep -q '^| versions | .*PyTorch' "$dir/table.md" &&
    grep -q '^| FSDP in one rank.* | passed |' "$dir/table.md"
check "--device cpu, in a bare bundle: the tests pass, and the table is complete" $? "$dir/said"
bare env PYTHONPATH=tests/e2e python3 -c 'import net; assert net.reason_not()' >"$dir/said" 2>&1
check "without the command ip, tests over several hosts are skipped" $? "$dir/said"
mkdir -p "$dir/more/transformers"
bare env PYTHONPATH="tests/gpu:$dir/more" python3 -c 'import machine, run
machine.pytorch = lambda: ("PyTorch", True)
part = run.Part(1, "", "tests/oracle/pytorch_trainer.py")
assert "accelerate" in run.reason_to_leave_out(part, "cuda")' >"$dir/said" 2>&1
check "with transformers but without accelerate, the Trainer is left out" $? "$dir/said"
echo "1..$n"
exit $failed
