#!/usr/bin/env bash
# Exported models against onnx.checker, ONNX Runtime and safetensors. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"${ONNX_DRIVER:-build/release/tests/oracle/onnx_driver}" "$work" || { echo "not ok 1 - onnx_driver"; exit 1; }
tests/oracle/forked tests/oracle/onnx_check.py "$work" || echo "not ok - tests/oracle/onnx_check.py died"
