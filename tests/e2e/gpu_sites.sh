#!/usr/bin/env bash
# gpu_sites: see tests/e2e/gpu_sites.py
exec python3 "$(dirname "$0")/gpu_sites.py" "$@"
