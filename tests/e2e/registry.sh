#!/usr/bin/env bash
# The registry, and a live server that follows it. Prints TAP.
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh tools >&2 || exit 1
exec build/venv-oracle/bin/python tests/e2e/registry.py
