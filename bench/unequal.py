"""Two sites with speeds of 2 to 1: trains, reads the run's advice, and trains as it says.

It takes 13 minutes, mostly asleep. Finished runs stay in build/bench/unequal.
"""
from __future__ import annotations

import json
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

from quality_runs import ROOT, Json, viaduct_run

SITES = "fast", "slow"
STEPS_BEFORE, STEPS_AFTER = 400, 570        # each is long enough for an advice
ROWS: dict[str, tuple[Json, list[str]]] = {     # with the batch size and the accumulation
    "synchronous": ({}, ["32", "1"]), "local": ({"mode": "local", "every": 10}, ["5", "6"])}


def train(name: str, between: Json, args: list[str]) -> Json:
    folder = ROOT / "build/bench/unequal" / name
    if not (folder / "result.json").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        report = viaduct_run(folder, {
            "name": name, "sync": {"between": between},
            "worker": {"program": str(ROOT / "bench/unequal_script.py"), "args": args},
            "sites": [{"name": site, "ranks": 1, "gpus": 0} for site in SITES]})
        if report.get("status") != "completed":
            raise SystemExit(f"a run has failed; see {folder / 'log'}")
        (folder / "result.json").write_text(json.dumps({
            **{site: json.loads((folder / f"{site}.json").read_text()) for site in SITES},
            "notices": {each["kind"]: each["text"] for each in report["notices"]}}))
    return dict(json.loads((folder / "result.json").read_text()))


def row(name: str) -> Json:
    between, (size, count) = ROWS[name]
    before = train(f"{name}-before", between, [size, count, str(STEPS_BEFORE)])
    advice = re.search("set (.*) to `(.*)`", before["notices"].get("sites_unequal", ""))
    if not advice:
        raise SystemExit(f"the {name} run has given no advice: {before}")
    portion = [advice[2], count] if "batch_size" in advice[1] else [size, advice[2]]
    return {"steps": name, "before": before,
            "after": train(f"{name}-after", between, [*portion, str(STEPS_AFTER)])}


if __name__ == "__main__":
    subprocess.run(["bash", "tests/oracle/venv.sh", "torch"], cwd=ROOT, check=True)
    with ThreadPoolExecutor() as pool:
        for result in pool.map(row, ROWS):
            print(json.dumps(result), flush=True)
