#!/usr/bin/env bash
# Time of a training step of 10.8 million parameters with 2 ranks at one site: Viaduct against torchrun with DDP and gloo, in turn. Prints JSON.
# [BENCH_BATCH=16] bench/ddp.sh [RUNS [STEPS]]; leaves nothing behind.
set -eu
cd "$(dirname "$0")/.."
tests/oracle/venv.sh
PATH=$PWD/build/venv-oracle/bin:$PATH exec python3 bench/ddp.py compare "${1:-3}" "${2:-40}"
