#!/usr/bin/env bash
# PyTorch, ONNX Runtime and safetensors for comparisons, in a virtual environment under build/; a GPU set of libraries is not needed, so its large
# packages are left out. `venv.sh torch` installs PyTorch alone.
set -eu
. tests/pins.sh
venv=build/venv-oracle
have() { "$venv/bin/python" -c "import $1" 2>/dev/null; }
mkdir -p build && exec 9>"$venv.lock" && flock 9      # tests run side by side
# The imports take seconds, and each test calls this script. A copy of it marks a complete set.
[ -x "$venv/bin/python" ] && cmp -s "$0" "$venv/complete" && exit 0
[ "${1:-}" = torch ] && have 'torch, numpy' && exit 0
have 'torch, numpy, onnx, onnxscript, onnxruntime, safetensors, tritonclient.grpc.model_config_pb2, accelerate, transformers, peft' &&
    cp "$0" "$venv/complete" && exit 0
[ -x "$venv/bin/python" ] || python3 -m venv "$venv"
if ! have 'torch, numpy'; then
    "$venv/bin/pip" install -q --no-deps torch nvidia-nccl-cu13 nvidia-nvshmem-cu13 nvidia-cusparselt-cu13 nvidia-cufile typing-extensions sympy mpmath \
        filelock jinja2 markupsafe networkx fsspec numpy
fi
if ! have 'torch, numpy'; then   # a machine without a CUDA 13 toolkit needs the whole set
    "$venv/bin/pip" install -q torch numpy
fi
[ "${1:-}" != torch ] || { have 'torch, numpy'; exit; }
have 'onnx, onnxscript, onnxruntime, safetensors' || "$venv/bin/pip" install -q onnx onnxscript onnxruntime safetensors
"$venv/bin/python" -c 'import torch, numpy, onnx, onnxruntime, safetensors'
# Triton's schema of model configurations; its test is skipped without it.
have tritonclient.grpc.model_config_pb2 || "$venv/bin/pip" install -q 'tritonclient[grpc]' || true
# Hugging Face's loader of safetensors and its Trainer; their tests are skipped without them. --no-deps: it would fetch the whole set of GPU libraries.
have accelerate || { "$venv/bin/pip" install -q --no-deps accelerate && "$venv/bin/pip" install -q psutil pyyaml packaging huggingface_hub; } || true
have transformers || "$venv/bin/pip" install -q transformers || true
# LoRA adapters; without it the example of them is not run.
have peft || "$venv/bin/pip" install -q --no-deps peft || true
