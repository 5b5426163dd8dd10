#!/usr/bin/env bash
# split: see tests/e2e/split.py
exec python3 "$(dirname "$0")/split.py" "$@"
