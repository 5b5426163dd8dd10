#!/usr/bin/env bash
# See gpt2.py. Downloads the model (0.5 GB) from Hugging Face.
# alone: it needs 16 GB of memory
set -u
cd "$(dirname "$0")/../.." || exit 1
skip() { echo "ok 1 - GPT-2 on fake GPUs # SKIP $1"; echo "1..1"; exit 0; }
make -s all fakes >&2 || exit 1
[ -e build/release/fake/libcuda.so.1 ] || skip "no nvcc"
bash tests/oracle/venv.sh >&2 || exit 1
exec build/venv-oracle/bin/python tests/long/gpt2.py "$@"
