#!/usr/bin/env bash
# unequal: see tests/e2e/unequal.py
exec python3 "$(dirname "$0")/unequal.py" "$@"
