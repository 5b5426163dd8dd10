#!/usr/bin/env bash
# The scripts of docs/manual/earlier-interface.md and pytorch.md run as they stood before, alone, and over two sites with the spec of that page. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec build/venv-oracle/bin/python tests/oracle/manual_pytorch.py
