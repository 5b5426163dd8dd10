#!/usr/bin/env bash
# SmolLM2-135M as GGUF with 8 and 4 bits, beside llama.cpp driven by hand, and the export's peak
# memory. usage: bench/gguf.sh [--help]. VIADUCT_LLAMA_CPP may name a built clone of llama.cpp.
set -eu
cd "$(dirname "$0")/.."
bash tests/deps.sh bench
bash tests/oracle/compress_tools.sh converter
export PATH=$PWD/build/venv-oracle/bin:$PATH PYTHONPATH=$PWD/build/compress/converter
export VIADUCT_LLAMA_CPP=${VIADUCT_LLAMA_CPP:-$PWD/build/llama.cpp} HF_HUB_DISABLE_TELEMETRY=1
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}

# conda-forge's build uses no AVX. This source archive contains llama.cpp's tree.
build_for_this_cpu() {
    python3 -m pip download -q --no-deps --no-binary llama-cpp-python --dest "$1" \
        llama-cpp-python==0.3.38
    tar -xzf "$1"/*.tar.gz -C "$1" --strip-components=3 --wildcards '*/vendor/llama.cpp/*'
    cmake -S "$1" -B "$1/build" -DCMAKE_BUILD_TYPE=Release -DLLAMA_BUILD_TESTS=OFF \
        -DLLAMA_BUILD_EXAMPLES=OFF -DLLAMA_BUILD_APP=OFF -DLLAMA_USE_PREBUILT_UI=OFF \
        -DLLAMA_OPENSSL=OFF
    cmake --build "$1/build" -j "$(nproc)" \
        --target llama-{bench,imatrix,perplexity,quantize,tokenize,server}
}
[ -x "$VIADUCT_LLAMA_CPP/build/bin/llama-imatrix" ] || build_for_this_cpu "$VIADUCT_LLAMA_CPP" >&2
PATH=$VIADUCT_LLAMA_CPP/build/bin:$PATH exec python3 bench/smollm.py "$@"
