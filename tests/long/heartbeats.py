"""Processes with a large model must keep sending heartbeats. Prints TAP.

GPT-2's 124 million parameters with a quarter of the usual lease stand for a model of four times the
size. The runs start, lose a process, save and resume.
"""
import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "e2e"))

from harness import complete, driver, events, finish, logs, run, test, workspace    # noqa: E402

ENV = {"LARGE_LAYERS": "12", "LARGE_WIDTH": "768", "LARGE_VOCABULARY": "50257",
       "VIADUCT_LEASE_MS": "2500"}


def check(title, spec, directory, deaths, *arguments, failpoint=None):
    before = len(events(directory, "dead"))
    result = run(spec, directory, *arguments, failpoint=failpoint, timeout=900, **ENV)
    dead = [event["text"] for event in events(directory, "dead")[before:]]
    wrong = complete(directory, result)
    test(title, not wrong and dead == ["killed by signal 9"] * deaths,
         f"{logs(directory)}\n{wrong}\n{dead}")


for name, ranks, failpoint in (("one rank", [1], "worker-reduce:kill:2"),
                               ("two ranks", [2], "worker-reduce:kill:2"),
                               ("two sites", [1, 1], "ps-apply:kill:3")):
    with workspace() as work:
        job = Path(work) / "job.yaml"
        job.write_text(json.dumps({
            "viaduct": "v1", "name": "large", "export": None, "checkpoint": {"ram_every": 1},
            "worker": {"program": str(driver("large_trainer"))},
            "sites": [{"name": f"s{i}", "via": "local", "ranks": n} for i, n in enumerate(ranks)],
            "train": {"steps": 4, "batch": 2, "lanes": 2,
                      "optimizer": {"name": "adamw", "lr": 0.001}}}))
        check(f"{name}: only the killed process dies", job, Path(work) / "run", 1,
              failpoint=failpoint)
        check(f"{name}: no process dies in a resume", job, Path(work) / "run", 0, "--resume",
              "train.steps=5")
finish()
