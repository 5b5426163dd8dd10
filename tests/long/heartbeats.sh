#!/usr/bin/env bash
# See heartbeats.py. Needs 16 GB of memory.
exec python3 "$(dirname "$0")/heartbeats.py"
