"""Environments with the oldest supported versions of torch and transformers."""
import fcntl
import runpy
import sys

from installing import ROOT, call

VERSIONS = runpy.run_path(ROOT / "python/viaduct/versions.py")


def environment(name, *packages):
    venv = ROOT / "build" / name
    with open(f"{venv}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)    # tests run side by side
        if not (venv / "bin/python").exists():
            call(sys.executable, "-m", "venv", "--without-pip", venv)
        call(sys.executable, "-m", "pip", "--python", venv / "bin/python", "install",
             "--no-compile", *(package.format_map(VERSIONS) for package in packages),
             PIP_CONSTRAINT="")
    return venv


def for_training():
    return environment("venv-oldest", "torch=={TORCH}.*", "numpy", "transformers=={TRANSFORMERS}.*",
                       "accelerate=={ACCELERATE}.*", "pytest")


def with_torch(version):
    if version == VERSIONS["TORCH"]:
        return for_training()
    return environment(f"venv-torch-{version}", f"torch=={version}.*", "numpy", "safetensors",
                       "pytest")


def for_onnx():
    return environment("venv-oldest-onnx", "torch=={TORCH_FOR_ONNX}.*", "onnx", "onnxscript",
                       "onnxruntime")
