#!/usr/bin/env bash
# What `viaduct init --torch` writes: measured by `viaduct plan`, trained over two sites, and alone. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
export PATH="$PWD/build/venv-oracle/bin:$PATH"
exec python3 tests/oracle/init_torch.py
