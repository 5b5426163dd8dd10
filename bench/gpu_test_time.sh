#!/usr/bin/env bash
# The seconds that CUDA, NCCL and RDMA add to `make test`: to compile their sources, and to run
# their tests. It needs no GPU. Prints one JSON line.
set -eu
cd "$(dirname "$0")/.."
export CCACHE_DISABLE=1
make --no-print-directory test-builds >&2
# make does not rebuild a deleted object, so the objects become old instead.
find build/{release,asan,tsan,cuda} -name '*.o' -o -name '*.fatbin' |
    grep -E 'gpu|cuda|nccl|rdma|verbs|/fake/' | xargs touch -d 2000-01-01
SECONDS=0
make --no-print-directory test-builds >&2
build=$SECONDS
make --no-print-directory test-gpu >&2
echo "{\"bench\":\"gpu_test_time\",\"build_seconds\":$build,\"test_seconds\":$((SECONDS - build))}"
