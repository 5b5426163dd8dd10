"""Seconds from the start of `viaduct revoke` until a site is out: python3 bench/revoke.py [N]"""
import importlib
import statistics
import sys
import time
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/e2e"))
harness = importlib.import_module("harness")
access_runs = importlib.import_module("access_runs")


def until_cut(run: Any, folder: Path) -> float:
    """The site is paused, so only the coordinator and the servers can close its connections."""
    site = run.join("edge")
    with run.paused("edge"):
        links = run.links_to("edge")
        if not links:
            sys.exit("the site has no connections")
        began = time.monotonic()
        harness.viaduct("revoke", folder, "--site", "edge").check_returncode()
        run.wait_for(lambda: not links & access_runs.sockets(run.dir, access_runs.ESTABLISHED))
        seconds = time.monotonic() - began
    access_runs.ends_as_revoked(site)
    return seconds


def until_ended(run: Any, folder: Path) -> float:
    site = run.join("edge")
    began = time.monotonic()
    harness.viaduct("revoke", folder, "--site", "edge").check_returncode()
    access_runs.ends_as_revoked(site)
    return time.monotonic() - began


def main() -> None:
    repeats = int(sys.argv[1]) if len(sys.argv) > 1 else 10
    with harness.workspace() as workspace:
        run = access_runs.Run(Path(workspace), gateway=True)
        for where, folder in (("run directory", run.dir), ("login", run.login("admin", "owner"))):
            for what, measure in (("connections closed", until_cut), ("site ended", until_ended)):
                seconds = [measure(run, folder) for _ in range(repeats)]
                print(f"{where}, {what}: median {statistics.median(seconds):.2f} s, "
                      f"longest {max(seconds):.2f} s", flush=True)
        run.call("stop")


if __name__ == "__main__":
    main()
