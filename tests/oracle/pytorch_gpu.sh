#!/usr/bin/env bash
# PyTorch models whose gradients are summed on the GPU, on the fake driver. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh torch >&2 || exit 1
exec tests/oracle/forked tests/oracle/pytorch_gpu.py
