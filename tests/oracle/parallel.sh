#!/usr/bin/env bash
# Models that several ranks of a site hold together: FSDP, tensor parallelism, both; on one host and on two; a killed rank. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec tests/oracle/forked tests/oracle/parallel.py
