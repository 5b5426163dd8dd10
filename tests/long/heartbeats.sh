#!/usr/bin/env bash
# See heartbeats.py.
# alone: it needs 16 GB of memory
exec python3 "$(dirname "$0")/heartbeats.py"
