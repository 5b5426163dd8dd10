#!/usr/bin/env bash
# Tests Viaduct on the GPUs of this machine, unattended and in less than nine minutes. Writes a
# Markdown table of the results. Needs NVIDIA's driver and libraries, and Python.
# Run it in an unpacked bundle (make bundle), or in a repository after `make gpu-programs`.
#
#   tests/gpu/run.sh [--out FILE] [--python PROGRAM] [--only PATTERN] [--patience N]
#
# --only: the parts whose title or command matches. --patience: multiplies all time limits.
# Exit code: 0 no test failed, 1 a test failed or ran out of time, 2 nothing could be run.
set -u
. "$(dirname "$0")/find.sh"
exec "${python:?}" tests/gpu/run.py ${rest[@]+"${rest[@]}"}
