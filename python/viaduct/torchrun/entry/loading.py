"""Finds out, before a program starts, whether its first process will load the preloaded library.

That library then holds back each further process that it cannot enter. No torch.
"""
from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping

from . import preload

# If one of these is static, it ignores the probe's variable, and ends at once without input.
_HARMLESS = re.compile(r"python[0-9.]*|sh|bash|env")
LINE_BYTES, PROBE_S = 256, 10.0


def _interpreter(command: str, environ: Mapping[str, str]) -> str:
    if command.endswith(".py"):
        return sys.executable
    path = shutil.which(command, path=environ.get("PATH")) or command
    with open(path, "rb") as file:
        line = file.readline(LINE_BYTES)
    return os.fsdecode((*line[2:].split(), b"")[0]) if line.startswith(b"#!") else path


def loads_library(command: str, environ: Mapping[str, str]) -> bool:
    """Returns whether the command loads the preloaded library. It asks the loader, as `ldd` does.

    The answer is no for a program that Viaduct does not know.
    """
    try:
        path = _interpreter(command, environ)
        given = preload.variables({**environ, preload.PATHS: os.sep})
        if "LD_PRELOAD" not in given or not _HARMLESS.fullmatch(os.path.basename(path)):
            return False
        probe = subprocess.run(
            [path], env={**environ, "LD_PRELOAD": given["LD_PRELOAD"],
                         "LD_TRACE_LOADED_OBJECTS": "1"},
            stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return False
    return not probe.returncode and f"{preload.NAME} (0x".encode() in probe.stdout
