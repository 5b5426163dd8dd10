"""Runs `viaduct export` and watches its memory."""
from __future__ import annotations

import contextlib
import json
import mmap
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

VIADUCT = Path(__file__).resolve().parents[1] / "viaduct"
GIVE_UP = 1.5       # times the bound, before the machine runs out


def call(*words: Any) -> str:
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{words[0]} failed:\n{done.stderr[-3000:]}")
    return done.stdout + done.stderr


def train(work: Path, script: str, *arguments: Any) -> Path:
    """Returns the run, which has no export yet."""
    if not (work / "run").exists():
        (work / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "bench", "parallel": "script", "export": None,
            "worker": {"program": str(Path(__file__).with_name(script).resolve()),
                       "args": list(map(str, arguments))},
            "sites": [{"name": "a", "via": "local", "ranks": 1}]}))
        call(VIADUCT, "run", work / "job.yaml", "--dir", work / "run")
    return work / "run"


def _resident_bytes(pid: int) -> int:
    own = int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return own + sum(_resident_bytes(int(child)) for child in children)


def export(run: Path, section: str, fp32_bytes: int, bound: float = 0) -> None:
    """Prints the largest sum of the resident memory of all its processes, sampled at 20 Hz."""
    bound = bound or 3 * fp32_bytes + 1.5e9
    peak, log, step = 0, run.with_name("export.log"), ""
    with log.open("w") as out:
        process = subprocess.Popen([str(VIADUCT), "export", str(run), f"export={section}"],
                                   stdout=out, stderr=out)
    while process.poll() is None:
        with contextlib.suppress(OSError):
            now = _resident_bytes(process.pid)
            if now > peak:
                peak, step = now, "".join(log.read_text().splitlines()[-1:])
            if now > GIVE_UP * bound:
                process.kill()
        time.sleep(0.05)
    print(f"{section}: peak {peak / 1e9:.2f} GB, bound {bound / 1e9:.2f} GB, after '{step[-70:]}'",
          flush=True)
    if process.returncode != 0:
        sys.exit(f"the export failed:\n{log.read_text()[-3000:]}")
