#!/usr/bin/env bash
# Rehearses bench/gpu.sh of the bundle on the fake driver, with PyTorch on the CPU. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
skip() { echo "ok 1 - the GPU benchmarks # SKIP $1"; echo "1..1"; exit 0; }
[ -e build/release/fake/libcuda.so.1 ] || skip "no nvcc"
bash tests/oracle/venv.sh torch >&2 || exit 1
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT
. tests/oracle/bare.sh
export VIADUCT_CUDA_LIBRARIES=$PWD/build/release/fake
plain_python=$(python3 -c 'import sys; print(sys.executable)')    # has no PyTorch to wait for
fork_scripts '*bench/gpt2.py* | bench/peer_train.py*' warm_compiler
n=0 failed=0
check() {   # name, status
    n=$((n + 1))
    [ "$2" -eq 0 ] && echo "ok $n - $1" && return
    failed=1
    echo "not ok $n - $1"
    sed 's/^/# /' "$dir/output"
}
ends_with() {   # exit code, options
    rm -f "$dir/table.md"
    bare bench/gpu.sh --rehearsal --patience 10 --out "$dir/table.md" "${@:2}" >"$dir/output" 2>&1
    [ $? -eq "$1" ]
}
rows() { [ "$(grep -cE "$2" "$dir/table.md")" -eq "$1" ]; }

ends_with 0 && rows 3 '^\| (device|driver|versions) ' && rows 10 ' to .* rehearsed \|$'
check "without a compiler, the table has the machine and all figures" $?
rows 2 '^- (A target is the minimum|In the .hidden. rows)'
check "... and a legend" $?
rows 1 '^\| GPT-2 124M, eager, .* to .*\|  \| no target \|$' &&
    rows 1 '^\| GPT-2 124M, compiled .* 0.98 \| not run: .*C compiler'
check "... GPT-2 runs in eager mode, and its target is not run" $?
# On a CPU the rehearsal traces the model but builds nothing, so any program serves as the compiler.
CC='env' ends_with 0 --only gpt2 && rows 1 '^\| GPT-2 124M, compiled, .* 0.98 \| rehearsed \|$' &&
    rows 0 'eager|not run'
check "with a compiler, GPT-2 is compiled" $?
bare env CC='env' TORCHDYNAMO_DISABLE=1 PYTHONPATH=bench python3 -c 'import gpu, math
print(gpu.why_no_compile(math.inf, True))' >"$dir/output" 2>&1
grep -q '^a trial failed: .* without compiling' "$dir/output"
check "... unless a trial of torch.compile fails" $?
FAKE_CUDA_FAIL=cuLaunchKernel:3:719 ends_with 1 --only kernels --python "$plain_python" &&
    rows 1 '^\| kernels .* failed' && rows 1 '^## kernels failed' && rows 0 rehearsed
check "a fault of the GPU fails its part" $?
CUDA_VISIBLE_DEVICES="" ends_with 2 && grep -q 'sees no GPU' "$dir/output"
check "without a GPU nothing runs" $?
ends_with 2 --only gpt && grep -q 'kernels,staging,cnn,gpt2' "$dir/output"
check "an unknown part is refused" $?
echo "1..$n"
exit $failed
