#!/usr/bin/env bash
# Runs test programs that print TAP, and pytest files: see docs/testing.md.
exec python3 "$(dirname "$0")/runner/main.py" "$@"
