"""What all ranks and all starts of a run should have alike. A rank only tells its own facts; the
coordinator compares them and warns (coordinator/shell/shell_facts.c)."""
from __future__ import annotations

import os
import re
import sys
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Callable

Notice = Callable[[str, str], None]     # kind, text
NOTICE_BYTES = 590
KEY_BYTES = VALUE_BYTES = 90
PACKAGES = ("torch", "numpy", "torchvision", "transformers", "tokenizers", "datasets", "accelerate",
            "peft", "trl", "diffusers", "timm", "deepspeed", "lightning", "pytorch_lightning",
            "keras")
FILES_MAX = 40


def tell(notice: Notice, name: str, facts: Mapping[str, str]) -> None:
    """name: versions, script, settings, or data0 to data9."""
    text = ""
    for key, value in facts.items():
        word = f"{_plain(key)[-KEY_BYTES:]}={_plain(value)[:VALUE_BYTES]}"
        if len(text) + len(word) > NOTICE_BYTES:
            notice(f"same/{name}", text)
            text = ""
        text = f"{text} {word}".lstrip()
    if text:
        notice(f"same/{name}", text)


def _plain(text: str) -> str:
    return re.sub(r"[^!-<>-~]", "_", text)      # ASCII without spaces and "="


def versions() -> dict[str, str]:
    """Of the packages that the script has imported. "+cpu" and "+cu126" are the same release."""
    found = {name: str(getattr(sys.modules.get(name), "__version__", "")).partition("+")[0]
             for name in PACKAGES}
    return {"Python": f"{sys.version_info.major}.{sys.version_info.minor}",
            **{name: version for name, version in found.items() if version}}


def script_paths() -> dict[str, str]:
    """Of the script and of the modules in its folder that it has imported."""
    def file_of(module: object) -> str:
        path = getattr(module, "__dict__", {}).get("__file__")      # lazy modules stay unloaded
        return path if isinstance(path, str) else ""

    main = file_of(sys.modules.get("__main__"))
    if not main:
        return {}
    folder = os.path.dirname(os.path.abspath(main)) + os.sep
    paths = {"the-script": main}
    for name, module in sorted(sys.modules.copy().items()):
        path = file_of(module)
        if path.startswith(folder) and path != main and path.endswith(".py") and (
                "-packages" not in path[len(folder):] and name.partition(".")[0] != "viaduct"):
            paths[path[len(folder):]] = path
    return paths


def checksum(path: str) -> str:
    with open(path, "rb") as file:
        return f"{zlib.crc32(b''.join(file.read().splitlines())):08x}"


def script_files() -> dict[str, str]:
    """Their checksums."""
    found = {}
    for key, path in list(script_paths().items())[:FILES_MAX]:
        try:
            found[key] = checksum(path)
        except OSError:
            continue
    return found


def tell_program(notice: Notice) -> None:
    """At viaduct.join."""
    tell(notice, "versions", versions())
    files = script_files()
    if "the-script" in files:       # by this name the coordinator finds its own copy
        files[os.path.basename(script_paths()["the-script"])] = files["the-script"]
    tell(notice, "script", files)


def tell_received(notice: Notice, run_dir: str) -> None:
    """Of an unchanged program, which may run several scripts: the files that came with a token."""
    folder, paths = Path(run_dir, "script").resolve(), script_paths()
    tell(notice, "script", {str(path.relative_to(folder)): crc
                            for key, crc in script_files().items()
                            if (path := Path(paths[key]).resolve()).is_relative_to(folder)})


def edited_since_training(run_dir: str) -> list[str]:
    """The files of this script of which the run's last start has trained another version."""
    state = Path(run_dir, "state")
    try:        # the first line names the start, and the last one has the facts
        records = [path.read_text(errors="replace").splitlines()
                   for path in (state / "same-script", *state.glob("same-script-*"))]
    except OSError:
        return []
    trained = [word.partition("=") for lines in records if lines and lines[:1] == records[0][:1]
               for word in lines[-1].split()]
    paths = script_paths()
    return [os.path.basename(paths.get(key, key)) for key, own in script_files().items()
            if any(name == _plain(key)[-KEY_BYTES:] and told != own for name, _, told in trained)]
