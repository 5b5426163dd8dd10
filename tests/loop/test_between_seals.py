"""What a person is told while the training is ahead of its newest seal, as it is on GPUs."""
import json
from pathlib import Path

import harness
import pytest

SCRIPT = """import pathlib, time, torch, viaduct
model = torch.nn.Linear(4, 1)
run = viaduct.join(model)
for done, _ in enumerate(run.steps(100)):
    model(torch.ones(8, 4)).mean().backward()
    run.average()
    if done == 13:
        pathlib.Path(__file__).with_name("there").touch()
        time.sleep(600)
"""


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize(("every", "sealed", "saved"), [(5, 10, 50), (5, 10, 10), (1, 13, 50)])
def test_a_stop_counts_the_steps_that_a_resume_repeats(
        workspace: Path, every: int, sealed: int, saved: int) -> None:
    spec, run = workspace / "job.yaml", workspace / "run"
    (workspace / "train.py").write_text(SCRIPT)
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "job", "parallel": "script", "worker": {"program": "train.py"},
        "sites": [{"name": "a", "ranks": 1}], "export": None,
        "checkpoint": {"ram_every": every, "every": f"{saved} steps"}}))
    process = harness.start(spec, run, VIADUCT_SPARE="off")
    harness.wait_for(lambda: (workspace / "there").exists()
                     and harness.step_of(run) == sealed)
    if saved <= sealed:
        harness.wait_for(lambda: harness.events(run, "checkpoint"))
    status = json.loads(harness.viaduct("status", run, "--json").stdout)
    assert status["step_age_seconds"] >= 0
    told = "a resume repeats 3 steps: the stop came after step 13, and saved the seal of step 10"
    for said in (harness.viaduct("stop", run).stderr,
                 process.communicate(timeout=harness.TIMEOUT_S)[1],
                 harness.viaduct("status", run).stdout):
        assert told in said if sealed < 13 else "repeats" not in said, said


@pytest.mark.usefixtures("forked")
def test_a_stop_counts_the_samples_of_the_last_round(workspace: Path) -> None:
    spec, run = workspace / "job.yaml", workspace / "run"
    (workspace / "train.py").write_text(SCRIPT.replace(
        "for done, _ in enumerate(run.steps(100)):",
        "batches = iter(run.loader(range(1000), batch_size=2))\n"
        "for done in run.steps(100):\n    next(batches)"))
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "job", "parallel": "script", "worker": {"program": "train.py"},
        "sites": [{"name": name, "ranks": 1} for name in "ab"], "export": None,
        "sync": {"between": {"mode": "local", "every": 5}}}))
    process = harness.start(spec, run, VIADUCT_SPARE="off")
    harness.wait_for(lambda: (workspace / "there").exists() and harness.step_of(run) >= 10)
    harness.viaduct("stop", run)
    process.communicate(timeout=harness.TIMEOUT_S)
    report = harness.report(run)
    assert (report["status"], report["samples"]) == ("stopped", 4 * report["steps"])
