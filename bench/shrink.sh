#!/usr/bin/env bash
# A smaller model through a recovery run, beside the model as trained.
# usage: bench/shrink.sh resnet|smollm [FOLDER]; a run in FOLDER is kept, and resumed.
# A llama.cpp on the PATH comes first.
set -eu
cd "$(dirname "$0")/.."
bash tests/deps.sh bench
bash tests/oracle/venv.sh shrink
if [ "${1:?usage: bench/shrink.sh resnet|smollm [FOLDER]}" = smollm ]; then
    command -v llama-server >/dev/null || bash tests/oracle/tools.sh llama
    bash tests/oracle/compress_tools.sh converter
    export VIADUCT_LLAMA_CPP=$PWD/build/compress/converter PATH=$PATH:$PWD/build/tools/bin
    export PYTHONPATH=$VIADUCT_LLAMA_CPP
fi
export PATH=$PWD/build/venv-oracle/bin:$PATH HF_HUB_DISABLE_TELEMETRY=1 ORT_DISABLE_TELEMETRY=1
exec python3 -I bench/shrink.py "$@"
