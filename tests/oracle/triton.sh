#!/usr/bin/env bash
# The registry and its manifests against a real Triton Inference Server, which the package nvidia-pytriton contains. Triton's ONNX Runtime backend is not in that
# package: a backend of 20 lines takes its place (triton_check.py). Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
python=build/venv-oracle/bin/python triton=build/triton
skip() { echo "ok 1 - triton # SKIP $1"; echo "1..1"; exit 0; }
bash tests/oracle/triton_install.sh || exit 1
stub=$triton/pytriton/tritonserver/python_backend_stubs/$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')/triton_python_backend_stub
chmod +x "$triton/pytriton/tritonserver/bin/tritonserver" "$stub" 2>/dev/null || skip "nvidia-pytriton has no part for this Python"
for program in "$stub" "$triton/pytriton/tritonserver/bin/tritonserver"; do
    lacks=$(ldd "$program" | sed -n 's/ => not found//p' | tr -d '\t' | tr '\n' ' ')
    [ -z "$lacks" ] || skip "Triton lacks $lacks"
done
exec "$python" tests/oracle/triton_check.py "$PWD/$triton/pytriton/tritonserver" "$PWD/$stub"
