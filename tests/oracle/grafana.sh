#!/usr/bin/env bash
# packaging/monitoring/dashboard.json as Grafana's own types read it: what they do not know, or read differently, is a finding. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh tools >&2 || exit 1
exec build/venv-oracle/bin/python tests/oracle/grafana_check.py
