#!/usr/bin/env bash
# tests/gpu/local_steps.py on the fakes of NVIDIA's libraries.
cd "$(dirname "$0")/../.." || exit 1
export VIADUCT_CUDA_LIBRARIES=$PWD/build/release/fake
if [ ! -e "$VIADUCT_CUDA_LIBRARIES/libcudnn.so.9" ]; then
    printf 'ok 1 # SKIP the fakes are not built (make fakes needs nvcc)\n1..1\n'
    exit 0
fi
VIADUCT_PROGRAM=${VIADUCT_PROGRAM:-$PWD/viaduct} exec python3 tests/gpu/local_steps.py
