#!/usr/bin/env bash
# Measures Viaduct on the first GPU, unattended and in less than nine minutes. Writes a Markdown
# table. Needs NVIDIA's driver and libraries, PyTorch, and 16 GB each of GPU and host memory.
# Without a C compiler, GPT-2 runs without torch.compile, and its target is marked "not run".
# Run it in an unpacked bundle (make bundle), or in a repository after `make gpu-programs`.
#
#   bench/gpu.sh [--out FILE] [--python PROGRAM] [--only PART,...] [--patience N] [--rehearsal]
#
# Parts: kernels, staging, cnn, gpt2. --patience: multiplies all time limits.
# --rehearsal: tiny sizes and PyTorch on the CPU, to try this script. Its figures mean nothing.
# Exit code: 0 measured (the table marks missed targets), 1 a part failed, 2 nothing could be run.
set -u
. "$(dirname "$0")/../tests/gpu/find.sh"
exec "${python:?}" bench/gpu.py ${rest[@]+"${rest[@]}"}
