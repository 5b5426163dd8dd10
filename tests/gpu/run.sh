#!/usr/bin/env bash
# Tests Viaduct on the GPUs of this machine, unattended and in less than nine minutes. Writes a
# Markdown table of the results. Needs NVIDIA's driver and libraries, and a Python with PyTorch.
# Run it in an unpacked bundle (make bundle), or in a repository after `make gpu-programs`.
#
#   tests/gpu/run.sh [--out FILE] [--python PROGRAM] [--only PATTERN] [--patience N] [--device cpu]
#
# --only: the parts whose title or command matches. --patience: multiplies all time limits.
# --device cpu: a few PyTorch tests without a GPU.
# Exit code: 0 no test failed, 1 a test failed or ran out of time, 2 nothing could be run.
set -u
python="" rest=()
while [ $# -gt 0 ]; do
    case $1 in
        --python) python=${2:-}; shift ;;
        --out) rest+=(--out ${2:+"$(realpath -m "$2")"}); shift ;;
        -h | --help) sed -n '2,10s/^# \{0,1\}//p' "$0"; exit 0 ;;
        *) rest+=("$1") ;;
    esac
    shift
done
[[ $python != */* ]] || python=$(realpath -m --no-symlinks "$python")
cd "$(dirname "$0")/../.." || exit 2
. tests/gpu/find.sh
exec "$python" tests/gpu/run.py ${rest[@]+"${rest[@]}"}
