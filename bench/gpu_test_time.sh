#!/usr/bin/env bash
# The seconds that CUDA, NCCL and RDMA add to `make test`: to compile their sources, to link their
# programs, and to run their tests. It needs no GPU. Prints one JSON line.
set -eu
cd "$(dirname "$0")/.."
export CCACHE_DISABLE=1
build() { make --no-print-directory "$@" >&2; }
build test-builds
SECONDS=0
[ ! -d build/cuda ] || touch -d 2000-01-01 build/cuda/*.fatbin
for mode in release asan tsan; do
    mapfile -t targets < <(find build/$mode -type f \( -name '*.o' -o -executable \) |
        grep -E 'gpu|cuda|nccl|rdma|split|net/verbs|/fake/')
    touch -d 2000-01-01 "${targets[@]}"
    build -j2 MODE=$mode "${targets[@]}"
done
build_seconds=$SECONDS
build test-builds   # links the other programs again, which `make test` does anyway
SECONDS=0
build test-gpu
echo "{\"bench\":\"gpu_test_time\",\"build_seconds\":$build_seconds,\"test_seconds\":$SECONDS}"
