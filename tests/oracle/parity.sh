#!/usr/bin/env bash
# Our engine against PyTorch: same weights, same batches. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
batch=32 steps=20 lr=1e-3
sed "s/lr: [0-9.e-]*/lr: $lr/" jobs/examples/fashion-mnist.yaml >"$out/spec.yaml"
build/release/tests/oracle/engine_driver "$out/spec.yaml" "$out" $batch $steps || { echo "not ok 1 - engine_driver"; exit 1; }
tests/oracle/forked tests/oracle/parity.py "$out" $batch $steps $lr
