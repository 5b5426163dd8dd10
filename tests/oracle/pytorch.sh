#!/usr/bin/env bash
# PyTorch scripts in real runs: losses, layouts, deaths. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec build/venv-oracle/bin/python tests/oracle/pytorch.py
