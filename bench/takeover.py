"""Time from `viaduct takeover` to the next committed step, after a hub was lost with its disk.

    build/venv-oracle/bin/python bench/takeover.py [RUNS]

Two sites of one rank join a hub on this machine. One of them takes over with --alone.
"""
import os
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/e2e"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/loop"))
import harness
from takeover_runs import Lost

STEP = 7


def measure(folder: Path) -> float:
    """Seconds until the site has made the step that it was held before, and is at the next."""
    job = Lost(folder, holds=(STEP, STEP + 1))
    run = job.run()
    job.join("cluster")
    cloud = job.join("cloud")
    job.at(STEP, "cluster")
    job.at(STEP, "cloud")
    job.lose_hub(run)
    job.wait_for(lambda: job.mirror("cloud") is not None)
    job.release(STEP)
    began = time.monotonic()
    hub = job.take_over("cloud", "--alone")
    job.at(STEP + 1, "cloud")
    seconds = time.monotonic() - began
    job.release(STEP + 1)
    job.ends(hub)
    job.ends(cloud)
    job.check_result()
    for seal in job.seals():
        seal.unlink()
    return seconds


def main() -> None:
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    times = []
    for _ in range(int(sys.argv[1]) if len(sys.argv) > 1 else 5):
        with harness.workspace() as folder:
            times.append(measure(Path(folder)))
        print(f"{times[-1]:.1f} s, load {os.getloadavg()[0]:.1f}", flush=True)
    print(f"median {statistics.median(times):.1f} s, longest {max(times):.1f} s")


if __name__ == "__main__":
    main()
