"""The answers for `viaduct plan`, `doctor` and `submit`. They change nothing on any machine."""
from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..common.size_text import size_text
from .cargo import Cargo
from .errors import Failed, Unreachable
from .preparation import Preparation
from .records import Given, Start
from .ssh import Host

SHOWN = 12


def _findings(program: Path, start: Start, given: Given, site: str) -> Iterator[dict[str, str]]:
    try:
        cargo = Cargo(program, start, given)
        if given.start:
            yield {"found": "your machine has the tools; the run checks the one that it starts"}
            return
        with contextlib.ExitStack() as stack:
            hosts = [stack.enter_context(Host(name, lambda: None, print)) for name in given.hosts]
            for host in hosts:
                try:
                    host.connect(count=1)
                except Unreachable as why:
                    yield {"found": f"cannot reach {host.name}: {why}",
                           "fix": f"make `ssh {host.name} true` work here without a question"}
                    return
            work = Preparation(hosts, cargo, start, given, site, "none", lambda: None, print)
            faults = work.faults()
            yield from ({"found": fault, "fix": remedy} for fault, remedy in faults)
            for host, survey in zip(hosts, work.surveys) if not faults else ():
                yield {"found": f"{host.name}: {survey['architecture']}, glibc {survey['glibc']}, "
                                f"{survey['gpus']} GPUs; {size_text(survey['free_bytes'])} free in "
                                f"{survey['root']}, {size_text(work.needs().disk_bytes)} needed"}
    except (Failed, Unreachable) as why:
        yield {"found": str(why), "fix": "correct that, and repeat the command"}


def check(program: Path, start: Start, sites: Mapping[str, Given]) -> list[dict[str, str]]:
    """A finding with a `fix` is a fault."""
    return [{"site": site, **finding} for site, given in sites.items()
            for finding in _findings(program, start, given, site)]


def _some(names: Sequence[str]) -> str:
    more = f", and {len(names) - SHOWN} more (viaduct plan --json lists all)"
    return ", ".join(names[:SHOWN]) + more * (len(names) > SHOWN)


def _lines(cargo: Cargo, start: Start) -> Iterator[str]:
    yield f"this build of Viaduct ({size_text(cargo.viaduct.size_bytes)}), and the site's token"
    if cargo.environment:
        own = [name for name, each in cargo.packages.items() if not each.is_from_index]
        yield (f"Python {cargo.python} with your {len(cargo.packages)} packages "
               f"({size_text(cargo.parts[cargo.environment])}); it downloads them, and gets a copy "
               "of each that no index has" + f", such as {_some(own)}" * bool(own))
    else:
        yield "no installed package, because `setup` provides them"
    if cargo.own:
        yield f"your own packages: {_some([file.name for file in cargo.own])}"
    if cargo.withheld:
        yield f"not these, which are local or seem to hold a secret: {_some(cargo.withheld)}"
    if cargo.inputs:
        count, size = len(cargo.inputs), size_text(sum(file.size_bytes for file in cargo.inputs))
        yield f"large inputs: {_some(start.inputs)} ({count} file{'s' * (count > 1)}, {size})"
    if start.key or start.old_keys:
        yield "the keys of `encryption`"


def plan(program: Path, start: Start, sites: Mapping[str, Given]) -> dict[str, Any]:
    answer: dict[str, Any] = {"lines": [], "cargo": {}}
    for site, given in sites.items():
        try:
            cargo = Cargo(program, start, given)
        except Failed as why:
            answer["lines"].append(f"site {site} cannot be prepared: {why}")
            answer["cargo"][site] = {"error": str(why)}
            continue
        answer["lines"] += [f"site {site} also gets, over SSH:",
                            *(f"  {line}" for line in _lines(cargo, start))]
        answer["cargo"][site] = {
            "packages": {name: each.version for name, each in cargo.packages.items()},
            "own_packages": [file.name for file in cargo.own],
            "withheld": cargo.withheld,
            "inputs": [file.name for file in cargo.inputs]}
    return answer
