"""Builds backend.cpp once per version of it and of PyTorch, and loads it."""
import ctypes
import fcntl
import hashlib
import os
import subprocess
from pathlib import Path

import torch

DEVICES = 8
SOURCE = Path(__file__).resolve().with_suffix(".cpp")
ROOT = SOURCE.parents[2]


def _built():
    digest = hashlib.sha256(SOURCE.read_bytes() + torch.__version__.encode()).hexdigest()[:16]
    # Beside the environment whose PyTorch it fits.
    folder = (ROOT / "build/venv-oracle").resolve().with_name("simgpu")
    folder.mkdir(parents=True, exist_ok=True)
    path, home = folder / f"{digest}.so", Path(torch.__file__).parent
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            # With relative paths, all clones share the object.
            subprocess.run(["tests/ccache.sh", "g++", "-std=c++20", "-O1", "-DNDEBUG", "-fPIC",
                            "-isystem", os.path.relpath(home / "include", ROOT),
                            "-c", SOURCE.relative_to(ROOT), "-o", path.with_suffix(".o")],
                           cwd=ROOT, check=True)
            subprocess.run(["g++", "-shared", path.with_suffix(".o"),
                            "-o", path.with_suffix(".new"),
                            f"-L{home}/lib", "-lc10", "-ltorch_cpu"], check=True)
            path.with_suffix(".new").rename(path)
    return path


def _function(name, *arguments):
    return ctypes.PYFUNCTYPE(ctypes.c_int64, *arguments)((f"sim_{name}", _library))


def on_wait(function):
    """function(kind, which) then serves the waits that begin in C++."""
    function.kept = ctypes.CFUNCTYPE(None, _int, _int)(function)
    ctypes.c_void_p.in_dll(_library, "sim_wait").value = ctypes.cast(function.kept,
                                                                     ctypes.c_void_p).value
    return function


def entries():
    while _next_entry(_entry):
        yield _entry[:]


torch.utils.rename_privateuse1_backend("sim")
_library, _int = ctypes.PyDLL(str(_built())), ctypes.c_int64
_entry, _next_entry = (_int * 4)(), _function("next_entry", ctypes.c_void_p)
current_device, current_stream = _function("device"), _function("stream", _int)
pin, unpin = _function("pin", _int, _int), _function("unpin", _int)
pinned_end = _function("pinned_end", _int, _int)
limit_bytes, pins = _int.in_dll(_library, "sim_limit_bytes"), _int.in_dll(_library, "sim_pins")
used_bytes = (_int * DEVICES).in_dll(_library, "sim_used_bytes")
peak_bytes = (_int * DEVICES).in_dll(_library, "sim_peak_bytes")
