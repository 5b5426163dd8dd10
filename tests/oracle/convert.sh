#!/usr/bin/env bash
# `viaduct ckpt convert` against the safetensors package and PyTorch. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"${CKPT_DRIVER:-build/release/tests/oracle/ckpt_driver}" "$work/ckpt" bits || { echo "not ok 1 - ckpt_driver"; exit 1; }
for options in "" "--dtype fp16" "--dtype bf16"; do
    ./viaduct ckpt convert "$work/ckpt" "$work/${options##* }.safetensors" $options >&2 || echo "not ok - viaduct ckpt convert $options"
done
tests/oracle/forked tests/oracle/convert_check.py "$work" || echo "not ok - tests/oracle/convert_check.py died"
