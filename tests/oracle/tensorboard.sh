#!/usr/bin/env bash
# RUN/tb against TensorBoard's own reader, over a rollback and a resume. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh tools >&2 || exit 1
exec build/venv-oracle/bin/python tests/oracle/tensorboard_check.py
