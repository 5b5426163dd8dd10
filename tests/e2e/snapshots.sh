#!/usr/bin/env bash
# snapshots: see tests/e2e/snapshots.py
exec python3 "$(dirname "$0")/snapshots.py" "$@"
