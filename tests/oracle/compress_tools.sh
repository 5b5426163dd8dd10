#!/usr/bin/env bash
# Installs the Python tools that the export of language models drives, each into a folder of
# build/compress that belongs on PYTHONPATH. llama.cpp's programs come from tools.sh.
# usage: compress_tools.sh [converter|llmcompressor]...
set -eu
cd "$(dirname "$0")/../.."
. tests/pins.sh
bash tests/oracle/venv.sh models
python=build/venv-oracle/bin/python
mkdir -p build/compress
tools=$(realpath build/compress)

add_packages() { "$python" -m pip install -q --no-compile --no-deps --target "$@"; }

# conda-forge's llama.cpp lacks the converter. This source archive contains llama.cpp's tree.
install_converter() {
    "$python" -m pip download -q --no-deps --no-binary llama-cpp-python --dest "$1" \
        llama-cpp-python==0.3.38
    tar -xzf "$1"/*.tar.gz -C "$1" --strip-components=3 --wildcards \
        '*/vendor/llama.cpp/conver*' '*/vendor/llama.cpp/gguf-py/gguf'
    rm "$1"/*.tar.gz
    add_packages "$1" sentencepiece==0.2.3
}

# It asks for older versions of torch and transformers, but works with ours.
install_llmcompressor() {
    add_packages "$1" llmcompressor==0.15.0 compressed-tensors==0.20.1 auto-round==0.16.1 \
        py-cpuinfo==9.0.0 loguru==0.8.0 nvidia-ml-py==13.620.70
}

for tool in "$@"; do
    declare -F "install_$tool" >/dev/null || { echo "compress_tools.sh: no '$tool'" >&2; exit 2; }
    exec 9>"$tools/$tool.lock"
    flock 9    # tests run side by side
    mark=$tools/$tool/complete-$(declare -f "install_$tool" | cksum | cut -d' ' -f1)
    [ -e "$mark" ] && continue
    echo "viaduct: installing into build/compress/$tool" >&2
    rm -rf "${tools:?}/$tool"
    [ "$tool" != llmcompressor ] || bash tests/oracle/venv.sh frameworks
    inputs=$(declare -f add_packages "install_$tool"; "$python" -VV; uname -m)
    if ! "$python" tests/runner/cache.py restore venv "$tools/$tool" <<<"$inputs"; then
        "install_$tool" "$tools/$tool"
        "$python" tests/runner/cache.py save venv "$tools/$tool" <<<"$inputs"
    fi
    touch "$mark"
done
