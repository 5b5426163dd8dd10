#!/usr/bin/env bash
# SmolLM2-135M as GGUF with 8 and 4 bits, beside llama.cpp driven by hand, and the export's peak
# memory. usage: bench/gguf.sh [WINDOWS]; each window has 512 tokens, of which 255 are scored.
set -eu
cd "$(dirname "$0")/.."
bash tests/oracle/tools.sh llama
bash tests/oracle/compress_tools.sh converter
export VIADUCT_LLAMA_CPP=$PWD/build/compress/converter HF_HUB_DISABLE_TELEMETRY=1
export PATH=$PWD/build/venv-oracle/bin:$PWD/build/tools/bin:$PATH PYTHONPATH=$VIADUCT_LLAMA_CPP
exec python3 -I bench/smollm.py "${1:-80}"
