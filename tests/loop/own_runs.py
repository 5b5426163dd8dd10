"""Starts scripts with their own loop: in a run, under torchrun, and alone."""
import json
import os
import subprocess
from pathlib import Path

import harness
from loop import forks

HERE = Path(__file__).resolve().parent
TIMEOUT_S = 300


def write_spec(folder, script, *args, ranks=(1, 1), **top):
    """Sites a, b, ... on this machine. The script runs in `folder`."""
    spec = {"viaduct": "v1", "name": "own", "parallel": "script", "export": None,
            "worker": {"program": str(script), "args": [str(arg) for arg in args]},
            "sites": [{"name": "abcdefgh"[i], "via": "local", "ranks": count, "threads": 1}
                      for i, count in enumerate(ranks)], **top}
    Path(folder).mkdir(parents=True, exist_ok=True)
    path = Path(folder) / "spec.yaml"
    path.write_text(json.dumps(spec))
    return path


def run(spec, *args, **environment):
    """Into the folder `run` beside the spec. Returns the finished process."""
    return harness.run(spec, spec.parent / "run", *args, timeout=TIMEOUT_S, **environment)


def explain(spec, result):
    return f"{result.stderr[-3000:]}\n{harness.logs(spec.parent / 'run')}"


def completed(spec, *args, **environment):
    """The report of a run that must complete."""
    result = run(spec, *args, **environment)
    report = harness.report(spec.parent / "run")
    assert (result.returncode, report.get("status")) == (0, "completed"), explain(spec, result)
    return report


def failed(spec, *args, **environment):
    """The terminal's text of a run that must fail."""
    result = run(spec, *args, **environment)
    assert result.returncode == 3, explain(spec, result)
    return " ".join(result.stderr.split())


def torchrun(ranks, script, *args, cwd=None, preloaded=()):
    """The real torchrun, on loopback. With `preloaded` modules, its ranks are forks too."""
    with forks.python(*preloaded) as python:
        result = subprocess.run(
            [python, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}",
             "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", script,
             *map(str, args)], capture_output=True, text=True, timeout=TIMEOUT_S, cwd=cwd,
            check=False, env={**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo",
                              "PYTHONPATH": f"{harness.ROOT}/python:{harness.ROOT}/tests/reference",
                              **({"PYTHON_EXEC": python} if preloaded else {})})
    assert result.returncode == 0, result.stderr[-3000:]
    return result.stdout
