#!/usr/bin/env bash
# nccl: see tests/e2e/nccl.py
exec python3 "$(dirname "$0")/nccl.py" "$@"
