#!/usr/bin/env bash
# Copies between a GPU and the run's memory, on a device whose copies come late. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh torch >&2 || exit 1
exec tests/oracle/forked tests/oracle/pytorch_staging.py
