#!/usr/bin/env bash
# A site on two hosts over a FAKE verbs library: see tests/e2e/rdma.py
exec python3 "$(dirname "$0")/rdma.py" "$@"
