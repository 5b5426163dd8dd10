#!/usr/bin/env bash
# python/viaduct with local steps (every=), with the parameter servers in this process. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec tests/oracle/forked tests/oracle/pytorch_local.py
