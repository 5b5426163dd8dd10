"""Starts the program over the sites or under plain torchrun, and says why it ended. No torch."""
from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from ... import console
from .files import read_json
from .orders import Orders

LOOK_S = 0.02
END_S = 60.0        # ranks get 30 s after SIGTERM
PR_SET_PDEATHSIG = 1
TERMINAL = "terminal.txt"
_ROOT_CAUSE = re.compile(r"Root Cause.*?local_rank: (\d+).*?exitcode *: (-?\d+)", re.DOTALL)


class Over(Exception):
    """The start has ended before its halt. The text says why it failed, or is empty."""


def say(text: str) -> None:
    console.show_progress("")
    console.say(text)


@contextlib.contextmanager
def _running(argv: Sequence[str], env: Mapping[str, str], folder: Path,
             working: str | None) -> Iterator[subprocess.Popen[bytes]]:
    prctl = ctypes.CDLL(None).prctl
    with (folder / TERMINAL).open("ab") as file:
        process = subprocess.Popen(
            argv, env=env, cwd=working, stdin=subprocess.DEVNULL, stdout=file, stderr=file,
            preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGTERM))
    try:
        yield process
    finally:
        console.show_progress("")
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(END_S)
        process.kill()
        process.wait()


def over_sites(orders: Orders, folder: Path, words: Sequence[str], variables: Mapping[str, str]
               ) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """Runs `viaduct run` in FOLDER/run, with these further overrides and options."""
    env = {name: value for name, value in {**os.environ, **orders.outer, **variables}.items()
           if value is not None}
    return _running([orders.viaduct, "run", str(orders.top / "spec.yaml"), "--dir",
                     str(folder / "run"), f"sites={json.dumps(orders.sites)}", "export=null",
                     "coordinator=null", *words], env, folder, orders.here)


def error_of_run(folder: Path) -> str:
    """Says why `viaduct run` has ended."""
    said = (folder / TERMINAL).read_text(errors="replace").strip()
    return str(read_json(folder / "run/report.json", {}).get("error") or said.rpartition("\n")[2])


def under_torchrun(orders: Orders, folder: Path, command: Sequence[str],
                   variables: Mapping[str, str], *, cpu_defaults: Mapping[str, str] | None = None,
                   working: str | None = None, before: Sequence[str] = ()
                   ) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """Runs the command with the ranks of all sites. before: a program that starts each rank."""
    env = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "=lo", **os.environ,
           "VIADUCT_PLAIN_VARIABLES": json.dumps([variables, cpu_defaults or {}])}
    if any(site.get("gpus") == 0 for site in orders.sites):
        env["CUDA_VISIBLE_DEVICES"] = ""
    return _running([orders.python, "-m", "viaduct.common.rehearsal.plain_torchrun",
                     f"--nproc-per-node={len(orders.ranks)}", f"--log-dir={folder}",
                     "--redirects=3", "--", *before,
                     *[orders.python] * command[0].endswith(".py"), *command], env, folder, working)


def first_failure(folder: Path, code: int) -> tuple[int, str]:
    """Gives the exit code and the output of the rank that failed first, or else of torchrun."""
    output = (folder / TERMINAL).read_text(errors="replace")
    if first := _ROOT_CAUSE.search(output):
        logs = sorted(folder.glob(f"*/attempt_0/{first[1]}/std*.log"), reverse=True)
        return int(first[2]), "".join(each.read_text(errors="replace") for each in logs)
    return code, output
