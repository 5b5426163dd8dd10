"""Which server runs a version on this machine, and what the machine lacks for that."""
from __future__ import annotations

import importlib.util
import json
import shlex
import sys
from collections.abc import Sequence

from . import servers
from .errors import NOT_FOUND, ServeError
from .processes import find
from .servers import Server
from .settings import Settings
from .versions import Version

CONFIG_BYTES = 16 << 20
WRITERS = ("CausalLM", "LMHeadModel", "ConditionalGeneration")      # ends of class names


def _writes_text(version: Version) -> bool:
    """An encrypted version counts as a language model until it is open."""
    try:
        with (version.folder / "config.json").open("rb") as file:
            return json.loads(file.read(CONFIG_BYTES))["architectures"][0].endswith(WRITERS)
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return True


def server_for(version: Version, settings: Settings) -> Server:
    """The format's own server if the PATH has it. The built-in ones use no GPU."""
    own, builtin = servers.server_of(version), servers.BUILTIN.get(version.format)
    if builtin and own is servers.VLLM and not _writes_text(version):
        return builtin      # the replay has no way to judge a classifier in vLLM
    return builtin if builtin and not settings.gpus and not find(own.program) else own


def lacking(modules: Sequence[str]) -> list[str]:
    """Returns a sentence on how to install the missing ones, or nothing if none is missing."""
    packages = [servers.PIP_NAMES.get(name, name) for name in dict.fromkeys(modules)
                if importlib.util.find_spec(name) is None]
    command = f"{shlex.quote(sys.executable)} -m pip install {' '.join(packages)}"
    return [f"this Python lacks {', '.join(packages)}; install: {command}"] if packages else []


def require(version: Version, settings: Settings, proxy_packages: Sequence[str] = ()) -> Server:
    """Raises one error that names all that is missing."""
    server = server_for(version, settings)
    lacks = lacking([*proxy_packages, *server.packages])
    on_cpu = "add serve.gpus=0 for the built-in server"
    if not server.packages and not find(server.program):
        lacks.append(f"{server.program} is not on the PATH; {server.install}"
                     + (f". Or {on_cpu}" if version.format in servers.BUILTIN else ""))
    elif server.packages and settings.gpus:
        lacks.append(f"this model can use a GPU only as onnx, in Triton; {on_cpu}")
    if lacks:
        raise ServeError(". Also, ".join(lacks), NOT_FOUND)
    return server
