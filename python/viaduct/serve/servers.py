"""Which server loads a format, and its command line. No I/O: this machine and pods share it."""
from __future__ import annotations

import json
import re
from dataclasses import dataclass

from .errors import USAGE, ServeError
from .settings import MIB, Settings
from .versions import Version

LLAMA_SLOTS = 4
CONTEXT_TOKENS = 4096


@dataclass(frozen=True)
class Server:
    """packages: the modules that a built-in server imports. Other servers are programs."""

    name: str
    program: str
    install: str = ""
    image: str = ""
    gpu_image: str = ""
    path_in_image: str = ""
    packages: tuple[str, ...] = ()


_TRITON_IMAGE = "nvcr.io/nvidia/tritonserver:25.01-py3"
TRITON = Server("Triton", "tritonserver", f"run this command in the image {_TRITON_IMAGE}",
                _TRITON_IMAGE, _TRITON_IMAGE, "tritonserver")
LLAMA = Server("llama.cpp", "llama-server", "conda install -c conda-forge llama.cpp",
               "ghcr.io/ggml-org/llama.cpp:server-b9222",
               "ghcr.io/ggml-org/llama.cpp:server-cuda-b9222", "/app/llama-server")
# Its transformers and compressed-tensors must read our folders: tests/long/test_vllm_pins.py.
VLLM_VERSION = "0.36.0"
_VLLM_IMAGE = f"vllm/vllm-openai:v{VLLM_VERSION}"
VLLM = Server("vLLM", "vllm", "pip install vllm, or add gguf to export.to for llama.cpp",
              _VLLM_IMAGE, _VLLM_IMAGE, "vllm")
BY_FORMAT = {"onnx": TRITON, "gguf": LLAMA, "huggingface": VLLM, "compressed-tensors": VLLM}
WEB_PACKAGES = ("aiohttp", "orjson", "prometheus_client")
_SERVER_PACKAGES = (*WEB_PACKAGES, "simdjson", "numpy")
PIP_NAMES = {"simdjson": "pysimdjson", "yaml": "PyYAML"}    # where the module has another name
BUILTIN = {"onnx": Server("ONNX Runtime", "ONNX Runtime",
                          packages=(*_SERVER_PACKAGES, "onnxruntime")),
           "huggingface": Server("transformers", "transformers",
                                 packages=(*_SERVER_PACKAGES, "torch", "transformers"))}

# Telemetry, and downloads that a registered version never needs.
ENVIRONMENT = {"ORT_DISABLE_TELEMETRY": "1", "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1",
               "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
# The processes of a local vLLM would listen for each other on the host's network.
ON_LOOPBACK = {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "=lo"}


def server_of(version: Version) -> Server:
    """In a pod. On this machine, a built-in server may take its place: see choice.py."""
    if version.format not in BY_FORMAT:
        raise ServeError(f"no server loads the format {version.format} of version "
                         f"{version.number}; add onnx, gguf or huggingface to export.to", USAGE)
    return BY_FORMAT[version.format]


def check_image(version: Version, settings: Settings) -> None:
    """For pods. On this machine, the user has chosen the build of the server."""
    for cluster, own in settings.by_cluster().items():
        if server_of(version) is VLLM and not (own.gpus or own.image):
            where = f"cluster {cluster} has gpus: 0" if settings.clusters else "serve.gpus is 0"
            raise ServeError(f"the image of vLLM needs a GPU, but {where}; add serve.gpus=1, or "
                             "serve.image=IMAGE with a vLLM for CPUs, or export the model as gguf",
                             USAGE)


def ready_path(version: Version) -> str:
    if server_of(version) is TRITON:
        return f"/v2/models/{version.model}/versions/{version.number}/ready"
    return "/health"


@dataclass(frozen=True)
class Place:
    """folder: the version, or for Triton its model repository. grpc_port 0: none."""

    folder: str
    host: str
    port: int
    metrics_port: int
    grpc_port: int = 0


def _triton(settings: Settings, at: Place) -> list[str]:
    words = [f"--model-repository={at.folder}", "--model-control-mode=none",
             f"--http-address={at.host}", f"--http-port={at.port}",
             f"--metrics-address={at.host}", f"--metrics-port={at.metrics_port}",
             "--metrics-config=summary_latencies=true",
             f"--grpc-port={at.grpc_port}" if at.grpc_port else "--allow-grpc=false"]
    if settings.cache_mib:
        words.append(f"--cache-config=local,size={settings.cache_mib * MIB}")
    return words


def _llama(version: Version, settings: Settings, at: Place) -> list[str]:
    slots = settings.instances or LLAMA_SLOTS
    # The slots divide the context. llama.cpp limits each to what the model was trained with.
    return ["--model", f"{at.folder}/model.gguf", "--alias", version.model, "--host", at.host,
            "--port", str(at.port), "--threads", str(settings.cpus), "--parallel", str(slots),
            "--ctx-size", str(slots * (settings.context or CONTEXT_TOKENS)),
            "--gpu-layers", "999" if settings.gpus else "0", "--cache-ram", str(settings.cache_mib),
            "--metrics", "--offline", "--no-webui", "--no-slots"]


def _vllm(version: Version, settings: Settings, at: Place) -> list[str]:
    words = ["serve", at.folder, f"--served-model-name={version.model}", f"--host={at.host}",
             f"--port={at.port}", f"--tensor-parallel-size={max(settings.gpus, 1)}",
             "--enable-prefix-caching" if settings.cache_mib else "--no-enable-prefix-caching"]
    if settings.context:
        words.append(f"--max-model-len={settings.context}")
    if settings.instances:
        words.append(f"--max-num-seqs={settings.instances}")
    return words


def arguments(version: Version, settings: Settings, at: Place) -> list[str]:
    server = server_of(version)
    if server is TRITON:
        return _triton(settings, at)
    return (_llama if server is LLAMA else _vllm)(version, settings, at)


def builtin_arguments(version: Version, settings: Settings, at: Place) -> list[str]:
    return [version.format, f"--folder={at.folder}", f"--model={version.model}",
            f"--version={version.number}", f"--host={at.host}", f"--port={at.port}",
            f"--cpus={settings.cpus}", f"--instances={settings.instances or 1}",
            f"--context={settings.context or CONTEXT_TOKENS}"]


# ---- Triton's config.pbtxt ----
_TENSOR = re.compile(r'name: ("(?:\\.|[^"\\])*") data_type: (\w+) dims: \[([^\]]*)\]')


def _warmup(inputs: str) -> list[str]:
    """Only for fixed shapes: a guessed length could keep a sound model from loading."""
    tensors = _TENSOR.findall(inputs)
    if not tensors or "reshape" in inputs or any("-1" in dims for _, _, dims in tensors):
        return []
    values = " ".join(f"inputs {{ key: {name} value: {{ data_type: {kind} dims: [{dims}] "
                      "zero_data: true } }" for name, kind, dims in tensors)
    return [f'model_warmup [ {{ name: "zeros" batch_size: 1 {values} }} ]']


def triton_config(version: Version, settings: Settings, has_labels: bool) -> str:
    batch, inputs, outputs = version.signature.strip().split("\n")
    if has_labels:
        outputs = _TENSOR.sub(r'\g<0> label_filename: "labels.txt"', outputs, count=1)
    instances = settings.instances or 1
    lines = [f"name: {json.dumps(version.model)}", 'backend: "onnxruntime"', batch, inputs, outputs,
             f"version_policy {{ specific {{ versions: [ {version.number} ] }} }}",
             f"instance_group [ {{ kind: KIND_{'GPU' if settings.gpus else 'CPU'} "
             f"count: {instances} }} ]",
             'parameters { key: "intra_op_thread_count" value: { string_value: '
             f'"{max(settings.cpus // instances, 1)}" }} }}']
    if batch != "max_batch_size: 0":
        lines.append("dynamic_batching { max_queue_delay_microseconds: 500 }")
    if settings.cache_mib:
        lines.append("response_cache { enable: true }")
    return "\n".join(lines + _warmup(inputs)) + "\n"
