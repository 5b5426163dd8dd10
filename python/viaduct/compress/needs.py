"""The packages and programs that each format needs, and where they are."""
from __future__ import annotations

import importlib.util
import math
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from .. import versions
from ..errors import ViaductError

CONVERTER = "convert_hf_to_gguf.py"
CONVERTER_COMMIT = "f5e6915c2"      # of llama.cpp, as tests/oracle/compress_tools.sh installs it
LLAMA_PROGRAMS = ("llama-quantize", "llama-perplexity", "llama-tokenize")
IMATRIX = "llama-imatrix"       # the export works without it
PACKAGES = {"onnx": ("onnx", "onnxscript", "onnxruntime"), "quantize": ("onnx", "onnxruntime"),
            "gguf": ("transformers", "sentencepiece"), "compressed-tensors": ("transformers",)}
WITHOUT = "Or train without: export.to=[safetensors] export.quantize=null"


class ExportError(ViaductError):
    """Something that the user can change; the text says what."""


def without_nan(value: Any) -> Any:
    """JSON has neither NaN nor infinity."""
    if isinstance(value, dict):
        return {key: without_nan(item) for key, item in value.items()}
    if isinstance(value, list):
        return [without_nan(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def _find_llama(name: str) -> str | None:
    top = os.environ.get("VIADUCT_LLAMA_CPP")
    folders = [top, f"{top}/bin", f"{top}/build/bin"] if top else []
    path = os.pathsep.join([*folders, os.environ.get("PATH", "")])
    # Programs of one build belong together, and the PATH may have links to only some of them.
    first = shutil.which(LLAMA_PROGRAMS[0], path=path)
    path = f"{Path(first).resolve().parent}{os.pathsep}{path}" if first else path
    return shutil.which(name, os.F_OK if name == CONVERTER else os.X_OK, path)


def _how_to_get(names: list[str]) -> str:
    ways = []
    if set(names) - {CONVERTER}:
        ways.append("Install the programs, such as by: conda install -c conda-forge llama.cpp")
    if CONVERTER in names:
        ways.append("For the converter: `git clone https://github.com/ggml-org/llama.cpp && git -C "
                    f"llama.cpp checkout {CONVERTER_COMMIT} && "
                    'export VIADUCT_LLAMA_CPP="$PWD/llama.cpp"`')
    what = "GGUF's importance matrix" if names == [IMATRIX] else "GGUF"
    return f"{what} needs {', '.join(names)} of llama.cpp, not found on the PATH. {'. '.join(ways)}"


def llama(name: str) -> str:
    """The path of one of llama.cpp's programs."""
    path = _find_llama(name)
    if path is None:
        raise ExportError(_how_to_get([name]))
    return os.path.abspath(path)


def compressor_python() -> str:
    """llm-compressor pins torch and transformers, so it may have an environment of its own."""
    return os.environ.get("VIADUCT_LLMCOMPRESSOR_PYTHON") or sys.executable


def own_command(python: str, verb: str, request: str) -> list[str]:
    """Loads this package by its path: its parent folder may hold another version of torch."""
    start = ("import importlib.util as u, runpy, sys;"
             "s = u.spec_from_file_location('viaduct', sys.argv.pop(1));"
             "sys.modules['viaduct'] = m = u.module_from_spec(s); s.loader.exec_module(m);"
             "runpy.run_module('viaduct.compress', run_name='__main__')")
    package = Path(__file__).resolve().parents[1] / "__init__.py"
    return [python, "-c", start, str(package), verb, request]


def _has_compressor() -> bool:
    probe = "import importlib.util as u, sys; sys.exit(u.find_spec('llmcompressor') is None)"
    try:
        return subprocess.run([compressor_python(), "-c", probe], check=False).returncode == 0
    except OSError:
        return False


def _torch_version() -> str | None:
    if "torch" in sys.modules:
        return str(sys.modules["torch"].__version__)
    from importlib import metadata  # slow, and the parent of each rank imports this module
    try:
        return metadata.version("torch")
    except metadata.PackageNotFoundError:
        return None


def missing(formats: Iterable[str]) -> list[str]:
    """A sentence for each thing that these formats lack here, with the way to get it.

    The word imatrix stands for the optional importance matrix of GGUF.
    """
    words, lacks = list(formats), []
    torch = _torch_version() if "onnx" in words else None
    if torch and versions.older(torch, versions.TORCH_FOR_ONNX):
        lacks.append(f"the export to ONNX needs torch {versions.TORCH_FOR_ONNX} or newer; this is "
                     f"{torch}. {versions.upgrade('torch', versions.TORCH_FOR_ONNX)}")
    needed = dict.fromkeys(name for word in words for name in PACKAGES.get(word, ()))
    packages = [name for name in needed if importlib.util.find_spec(name) is None]
    if packages:
        lacks.append(f"the export needs {' and '.join(packages)}, which this Python lacks. "
                     f"Install: {shlex.quote(sys.executable)} -m pip install {' '.join(packages)}")
    programs = [name for name in (*LLAMA_PROGRAMS, CONVERTER) if not _find_llama(name)]
    if "gguf" in words and programs:
        lacks.append(_how_to_get(programs))
    elif "imatrix" in words and not _find_llama(IMATRIX):
        lacks.append(f"{_how_to_get([IMATRIX])}. Without it, types below 8 bits lose more quality")
    if "compressed-tensors" in words and not _has_compressor():
        lacks.append(f"compressed-tensors needs llmcompressor, which {compressor_python()} lacks. "
                     "Install it with pip into an environment of its own, and set "
                     "VIADUCT_LLMCOMPRESSOR_PYTHON to that Python")
    return lacks


def check_packages(wanted: str | None = None) -> None:
    """Raises ExportError when something that the export needs after training is missing or old.

    wanted: formats of the spec's `export` section, as in VIADUCT_EXPORT: "onnx,gguf".
    """
    lacks = missing((os.environ.get("VIADUCT_EXPORT", "") if wanted is None else wanted).split(","))
    if lacks:
        raise ExportError(f"after training, {'. '.join(lacks)}. {WITHOUT}")


def outlasts_training(why: BaseException, in_script: bool) -> bool:
    """Whether an error of the trial will come again. Files, weights and free memory change.

    in_script: the export had not begun. The script may look for what the training saves.
    """
    if any(isinstance(each, (OSError, ArithmeticError)) or "MemoryError" in type(each).__name__
           for each in (why, why.__cause__)):
        return False
    return not in_script or isinstance(why, (ViaductError, NameError, ImportError, SyntaxError))
