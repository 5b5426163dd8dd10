#!/usr/bin/env bash
# Rehearses bench/gpu.sh on the fake driver, with PyTorch on the CPU. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
skip() { echo "ok 1 - the GPU benchmarks # SKIP $1"; echo "1..1"; exit 0; }
[ -e build/release/fake/libcuda.so.1 ] || skip "no nvcc"
bash tests/oracle/venv.sh torch >&2 || skip "PyTorch could not be installed"
dir=$(mktemp -d) && trap 'rm -rf "$dir"' EXIT
export VIADUCT_CUDA_LIBRARIES=$PWD/build/release/fake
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
    bench/gpu.sh --rehearsal --patience 10 --python build/venv-oracle/bin/python3 \
        --out "$dir/table.md" "${@:2}" >"$dir/output" 2>&1
    [ $? -eq "$1" ]
}
rows() { [ "$(grep -cE "$2" "$dir/table.md")" -eq "$1" ]; }

ends_with 0 && rows 3 '^\| (device|driver|versions) ' && rows 13 ' to .* rehearsed \|$'
check "the table has the machine and all figures" $?
FAKE_CUDA_FAIL=cuLaunchKernel:3:719 ends_with 1 --only kernels --python python3 &&
    rows 1 '^\| kernels .* failed' && rows 1 '^## kernels failed' && rows 0 rehearsed
check "a fault of the GPU fails its part" $?
CUDA_VISIBLE_DEVICES="" ends_with 2 && grep -q 'sees no GPU' "$dir/output"
check "without a GPU nothing runs" $?
ends_with 2 --only gpt && grep -q 'kernels,staging,overlap,cnn,gpt2' "$dir/output"
check "an unknown part is refused" $?
echo "1..$n"
exit $failed
