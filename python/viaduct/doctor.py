"""For `viaduct doctor SPEC`: whether this Python can run a script. The script is not started.

    python -m viaduct.doctor SCRIPT none|present|required [lend TRUSTED ...]

The second word is about GPUs. Each line of the output is one Finding, with tabs between its fields.
"""
from __future__ import annotations

import ast
import contextlib
import importlib.metadata
import platform
import shlex
import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from . import library, needed_modules, versions


class Finding(NamedTuple):
    state: Literal["ok", "missing", "warning"]
    name: str
    found: str
    fix: str = ""


def check_python() -> Finding:
    try:
        library.load()
    except ImportError as why:
        return Finding("missing", "Python", str(why), "install Viaduct into this environment")
    return Finding("ok", "Python", f"{platform.python_version()}, {sys.executable}")


def check_torch(gpus: str) -> Finding:
    install = f"{shlex.quote(sys.executable)} -m pip install 'torch>={versions.TORCH}' numpy"
    try:
        import torch
    except (ImportError, OSError) as why:
        return Finding("missing", "PyTorch", str(why), install)
    version = str(torch.__version__)
    if versions.older(version, versions.TORCH):
        return Finding("missing", "PyTorch", f"{version} is older than {versions.TORCH}", install)
    if gpus != "none" and not torch.cuda.is_available():
        return Finding("missing" if gpus == "required" else "warning", "PyTorch",
                       f"{version} cannot use the GPUs of this machine",
                       "install PyTorch for the CUDA version that nvidia-smi shows")
    return Finding("ok", "PyTorch", version)


def check_imports(script: Path) -> Finding:
    survey = needed_modules.Survey([str(script.parent)])
    try:
        survey.read(str(script))
    except OSError:
        return Finding("warning", "imports", f"not checked without {script}",
                       "copy the script there, and repeat this command")
    except (SyntaxError, ValueError) as why:
        return Finding("missing", "imports", f"this Python cannot read the script: {why}",
                       "correct the script, or use the Python that it was written for")
    if absent := survey.absent():      # the name of a module need not be that of its package
        return Finding("missing", "imports", f"no module {', '.join(absent)}",
                       f"{shlex.quote(sys.executable)} -m pip install PACKAGE")
    return Finding("ok", "imports", ", ".join(survey.packages) or "none at the top of the script")


def _trainer_packages(tree: ast.Module) -> list[str]:
    """The packages whose trainer the script probably uses. Lightning's models may be any."""
    imported = {name.partition(".")[0] for node in tree.body
                for name in needed_modules.named_modules(node)}
    if found := imported & {"lightning", "pytorch_lightning"}:
        return sorted(found)
    return ["trl", "transformers"] if "trl" in imported else list(imported & {"transformers"})


def check_lending(script: Path, trust: Collection[str]) -> Iterator[Finding]:
    """The run would refuse these versions only when the trainer begins."""
    try:
        tree = ast.parse(script.read_bytes())
    except (OSError, SyntaxError, ValueError):      # check_imports() reports it
        return
    called = {ast.unparse(node.func).rpartition(".")[2] for node in ast.walk(tree)
              if isinstance(node, ast.Call)}
    trainers = {name for name in called if name.endswith("Trainer")}
    for package in _trainer_packages(tree):
        if package in trust or (package == "trl" and trainers & {*trust}):
            continue
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            if why := versions.untested_for_lending(package, importlib.metadata.version(package)):
                yield Finding(
                    "missing" if trainers else "warning", "lending", why,
                    f"{shlex.quote(sys.executable)} -m pip install "
                    f"'{package}=={versions.LENDING[package][-1]}.*', or add `{package}` to "
                    "sync.between.lend.trust and check it with `viaduct rehearse`")
                return


def main(script: Path, gpus: str, lend: Sequence[str] = ()) -> None:
    sys.path[0] = str(script.parent)        # as for the script itself
    for finding in (check_python(), check_torch(gpus), check_imports(script),
                    *(check_lending(script, lend[1:]) if lend else ())):
        print("\n" + "\t".join(" ".join(field.split())[:900] for field in finding))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2], sys.argv[3:])
