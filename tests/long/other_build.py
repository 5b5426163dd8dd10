"""Checks for a build that another compiler has made in a copy of the sources."""
import json
import os
import re

import harness
from installing import call

JOBS = f"-skj{len(os.sched_getaffinity(0))}"      # silent, and on after an error


def assert_units_pass(result):
    totals = re.findall(r"^(\d+) passed, (\d+) failed, (\d+) skipped", result.stdout, re.M)
    assert totals, result.stdout
    passed, failed, skipped = map(int, totals[-1])
    print(*re.findall(r".*(?:SKIP|skipped: ).*", result.stdout), f"{passed} passed", sep="\n")
    assert failed == 0, result.stdout
    assert result.returncode == 0, result.stdout
    assert skipped < passed / 50


def train(command, folder, sites):
    """The report of a small run of the built-in trainer. command: the words for `viaduct`."""
    folder.mkdir()
    spec = harness.spec(folder, sites=sites, model={
        "family": "cnn", "classes": 10, "input": [1, 28, 28], "channels": [4], "hidden": [16]})
    result = call(*command, "run", spec, "--dir", folder / "run", "train.steps=30",
                  "train.batch=64", check=False)
    wrong = harness.complete(folder / "run", result)
    assert not wrong, wrong
    assert (folder / "run/export/float/model.onnx").exists()
    return json.loads((folder / "run/report.json").read_text())


def assert_trains_as(native, command, folder):
    """Bitwise alike for any sites, and as well as this machine's own build does."""
    two = train(command, folder / "two", harness.two_sites(1, 1))
    one = train(command, folder / "one", harness.one_site(2))
    wanted = train([native], folder / "native", harness.two_sites(1, 1))
    assert two["weights_sha256"] == one["weights_sha256"]
    assert wanted["final"]["eval_accuracy"] > 0.5
    assert abs(two["final"]["eval_accuracy"] - wanted["final"]["eval_accuracy"]) < 0.02
    call(native, "ckpt", "verify", folder / "two/run")
    call(*command, "ckpt", "verify", folder / "native/run")
    return two
