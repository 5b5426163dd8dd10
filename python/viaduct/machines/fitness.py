"""Whether a machine can take part, from its survey. Pure."""
from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ..common.size_text import size_text


@dataclass(frozen=True)
class Needs:
    architecture: str
    glibc: tuple[int, ...]
    disk_bytes: int
    gpus: int
    may_use_gpus: bool
    gets_our_torch: bool
    cuda: str | None        # of that PyTorch


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)))


def faults(needs: Needs, survey: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Each has what was found, and a remedy."""
    found = []
    if (survey["system"], survey["architecture"]) != ("Linux", needs.architecture):
        found.append((f"it runs {survey['system']} on {survey['architecture']}, and your build of "
                      f"Viaduct is for Linux on {needs.architecture}",
                      "choose another machine, or install Viaduct there and use `via: join`"))
    elif _numbers(survey["glibc"]) < needs.glibc:
        found.append((f"its glibc is {survey['glibc'] or 'missing'}, and your programs need "
                      f"{'.'.join(map(str, needs.glibc))}",
                      "choose a newer image, or install the wheel of `make portable` here"))
    if re.search(r"[\s:$]", survey["root"]):        # LD_PRELOAD and PATH have no way to quote
        found.append((f"the path {survey['root']} has a space, a colon or a dollar sign",
                      "set the site's `folder` to another path"))
    elif not survey["is_writable"]:
        found.append((f"you cannot write to {survey['root']}", "set the site's `folder`"))
    elif survey["free_bytes"] < needs.disk_bytes:
        found.append((f"{survey['root']} has {size_text(survey['free_bytes'])} free, and the run "
                      f"needs {size_text(needs.disk_bytes)}",
                      "free some space, or set the site's `folder` to a larger disk"))
    if survey["gpus"] < needs.gpus:
        found.append((f"nvidia-smi shows {survey['gpus']} GPUs, and the site has `gpus: "
                      f"{needs.gpus}`", "install NVIDIA's driver, or correct `gpus`"))
    if needs.gets_our_torch and needs.gpus and not needs.cuda:
        found.append(("it would get your PyTorch, which is not built for CUDA",
                      "install one for CUDA here, or use the machine's own with `setup`"))
    # A driver runs each CUDA of its own major version.
    if needs.gets_our_torch and needs.may_use_gpus and needs.cuda and survey["cuda"] and \
            _numbers(survey["cuda"])[0] < _numbers(needs.cuda)[0]:
        found.append((f"its driver supports CUDA {survey['cuda']}, and your PyTorch needs "
                      f"{needs.cuda}", "choose an image with a newer driver, or install a PyTorch "
                      f"for CUDA {_numbers(survey['cuda'])[0]} here"))
    return found
