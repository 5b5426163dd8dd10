#!/usr/bin/env bash
# 32 clients through a promotion, a rollback and four bad canaries: failed requests, and seconds.
set -eu
cd "$(dirname "$0")/.."
bash tests/oracle/venv.sh pytest models
bash tests/oracle/tools.sh traefik
export PATH=$PWD/build/venv-oracle/bin:$PWD/build/tools/bin:$PATH ORT_DISABLE_TELEMETRY=1
PYTHONPATH=python:tests/serve:tests/e2e exec python3 bench/canary.py
