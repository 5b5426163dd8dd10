#!/usr/bin/env bash
# unequal: see tests/e2e/unequal.py
# alone: it compares step times of one run at different moments.
exec python3 "$(dirname "$0")/unequal.py" "$@"
