#!/usr/bin/env bash
# The loader against the JSON Schema that the program exports. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh tools >&2 || exit 1
exec build/venv-oracle/bin/python tests/e2e/schema.py ./viaduct 1000 "${VIADUCT_TEST_SEED:-1}"
