#!/usr/bin/env bash
# The script of docs/manual/pytorch.md runs as it stood before, alone, and over two sites with the spec of that page. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec build/venv-oracle/bin/python tests/oracle/manual_pytorch.py
