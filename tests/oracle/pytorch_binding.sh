#!/usr/bin/env bash
# The Python package against plain PyTorch: losses, layouts, restarts, errors, with the parameter servers in the same process. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec tests/oracle/forked tests/oracle/pytorch_binding.py
