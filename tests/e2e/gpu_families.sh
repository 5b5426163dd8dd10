#!/usr/bin/env bash
# tests/gpu/families.py on the fakes of NVIDIA's libraries.
cd "$(dirname "$0")/../.." || exit 1
export VIADUCT_CUDA_LIBRARIES=$PWD/build/release/fake
if [ ! -e "$VIADUCT_CUDA_LIBRARIES/libcudnn.so.9" ]; then
    printf 'ok 1 # SKIP the fakes are not built (make fakes needs nvcc)\n1..1\n'
    exit 0
fi
exec python3 tests/gpu/families.py
