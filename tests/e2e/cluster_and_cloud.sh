#!/usr/bin/env bash
# The cloud machine of jobs/examples/login-node.md, as a reader would follow it: see tests/e2e/cluster_and_cloud.py
exec python3 "$(dirname "$0")/cluster_and_cloud.py" "$@"
