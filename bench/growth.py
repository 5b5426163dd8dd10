"""What a run costs after few and after many steps: memory, a restart, a resume, a report.

usage: python3 bench/growth.py [STEPS...]       (default: 5000 500000)
One worker trains a tiny model, with a checkpoint every 1000 steps. Prints a line of JSON for each
length. Times are CPU seconds, so they depend little on the load. Exits with 1 if a figure of the
longest run is more than twice that of the shortest, plus 0.1.
"""
import json
import os
import resource
import signal
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/e2e"))
import harness  # noqa: E402

FOREVER, TIMEOUT_S = 10**9, 7200
MODEL = {"family": "mlp", "classes": 10, "input": harness.TINY_CNN["input"], "hidden": [4]}


def coordinator(run: Path) -> int:
    found = harness.processes(run, "coordinator")
    return int(found[0][0]) if found else 0


def memory_mb(pid: int, key: str) -> float:
    text = Path(f"/proc/{pid}/status").read_text()
    return int(text.split(f"{key}:")[1].split()[0]) / 1000


def cpu_s(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def command_cpu_s(*words: object) -> float:
    """With all processes that it starts."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    result = harness.viaduct(*words, timeout=TIMEOUT_S)
    assert result.returncode == 0, result.stderr
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def restart_cpu_s(run: Path) -> float:
    """Of the next coordinator, until it has begun to lead."""
    old, events = coordinator(run), run / "events.jsonl"
    seen = events.stat().st_size
    os.kill(old, signal.SIGKILL)
    with events.open("rb") as file:
        file.seek(seen)
        told = b""
        while b'"view"' not in told.partition(b'"restarted"')[2]:
            time.sleep(0.001)
            told += file.read()
    return cpu_s(coordinator(run))


def measure(folder: Path, steps: int) -> dict[str, float]:
    job = harness.spec(folder, images=6000, evaluate=100, model=MODEL, export=None,
                       sites=harness.one_site(1), checkpoint={"every": 1000},
                       train={"steps": FOREVER, "batch": 2, "lanes": 1,
                              "optimizer": {"name": "sgd", "lr": 0.01}})
    run = folder / "run"
    process = harness.start(job, run)
    harness.wait_for(lambda: harness.step_of(run) >= steps or process.poll() is not None,
                     TIMEOUT_S, every=0.1)
    found = {f"{role}_mb": memory_mb(harness.processes(run, role)[0][0], "RssAnon")
             for role in ("coordinator", "run", "agent", "worker")}
    found["coordinator_peak_mb"] = memory_mb(coordinator(run), "VmHWM")
    found["restart_s"] = restart_cpu_s(run)
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=TIMEOUT_S)
    more = f"train.steps={harness.report(run)['steps'] + 20}"
    found["resume_s"] = command_cpu_s("run", job, "--dir", run, "--resume", more)
    found["status_s"] = command_cpu_s("status", run)
    found["report_s"] = command_cpu_s("report", run)
    found["log_mb"] = (run / "log/decisions.db").stat().st_size / 1e6
    assert harness.report(run)["ledger"]["missing"] == 0
    return found


def main() -> int:
    found = []
    for steps in map(int, sys.argv[1:] or ["5000", "500000"]):
        with harness.workspace() as folder:
            found.append(measure(Path(folder), steps))
        print(json.dumps({"steps": steps, **{k: round(v, 3) for k, v in found[-1].items()}}),
              flush=True)
    return int(any(found[-1][key] > 2 * found[0][key] + 0.1 for key in found[0]))


if __name__ == "__main__":
    sys.exit(main())
