"""`viaduct run --from`, and checkpoints by time, in own-loop runs at two sites."""
import shutil
from pathlib import Path

import harness
import own_runs
import pytest

from viaduct.loop.checkpoint import origin, restart_policy


def spec_of(folder, steps=12, seed=1, rate=0.1, pause_s=0, every=100):
    return own_runs.write_spec(folder, own_runs.HERE / "origin_job.py", steps, seed, rate, pause_s,
                               checkpoint={"every": every, "keep": 99})


def steps_in(folder):
    return sorted(int(path.name[5:]) for path in folder.glob("step-*"))


def losses(run):
    return [(line["step"], line["loss"]) for line in harness.json_lines(run / "metrics.jsonl")]


@pytest.fixture(scope="module")
def first(forking_path):
    with harness.workspace() as folder:
        own_runs.completed(spec_of(folder, pause_s=0.25, every="1s"), PATH=forking_path)
        yield Path(folder, "run")


def test_all_sites_save_the_same_steps_by_time(first):
    steps = steps_in(first / "ckpt/a")
    assert 2 < len(steps) <= harness.report(first)["wall_seconds"] + 1
    assert steps_in(first / "ckpt/b") == steps


def test_a_run_goes_back_and_repeats_its_bits(workspace, first, forked):
    run = shutil.copytree(first, workspace / "run")
    step, *later = steps_in(run / "ckpt/a")
    report = own_runs.completed(spec_of(workspace), "--resume", "--from", step)
    assert harness.events(run, "resumed")[-1]["step"] == step
    assert steps_in(run / "ckpt/b/set-aside-1") == later
    assert losses(run) == losses(first)
    assert not harness.events(run, "went back")
    for key in ("weights_sha256", "samples", "ledger", "final"):
        assert report[key] == harness.report(first)[key]


def test_one_checkpoint_is_enough_to_go_on_elsewhere(workspace, first, forked):
    checkpoint = min(first.glob("ckpt/b/step-*"))
    report = own_runs.completed(spec_of(workspace), "--resume", "--from", checkpoint)
    assert report["weights_sha256"] == harness.report(first)["weights_sha256"]
    # The last epoch begins after step 8.
    assert ("partial_loss" in [each["kind"] for each in report["notices"]]) == (
        8 <= int(checkpoint.name[5:]) < 12)


def test_a_new_run_begins_with_the_weights_also_after_a_refusal(workspace, first, forked):
    wider = workspace / "wider.py"
    wider.write_text((own_runs.HERE / "origin_job.py").read_text().replace("(4, 2)", "(4, 3)"))
    refused = own_runs.run(spec_of(workspace), "--from", first, f"worker.program={wider}",
                           "sites=[{name: a, ranks: 1}]")
    assert "needs the model of that checkpoint" in " ".join(refused.stderr.split())
    report = own_runs.completed(spec_of(workspace, steps=4, seed=2, rate=0), "--from", first)
    assert (report["steps"], report["lineage"]["from"]["step"]) == (4, 12)
    assert report["weights_sha256"] == harness.report(first)["weights_sha256"]


def test_later_states_of_a_joined_site_do_not_count():
    def note(*keys, back=None):
        return {"running": None, "back": back, "holds": [[key, ["a", "b"], True] for key in keys]}

    joined = note([1, 8, 8], [1, 12, 12])
    assert restart_policy.choose({"a": note([1, 4, 4]), "b": joined}) == (1, 12, 12)
    choose = restart_policy.choose
    assert choose({"a": note([1, 4, 4], back=[1, 1, 4, 4]), "b": joined}) == (1, 4, 4)
    assert choose({"a": note([2, 2, 6], back=[1, 1, 4, 4]), "b": joined}) == (2, 2, 6)


def test_a_joined_site_remembers_that_the_run_went_back(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_RUN", str(workspace))
    (workspace / "state").mkdir()
    assert origin.heard_back() == 0
    for generation in (9, 12, 9):
        origin.hear_back(generation)
    assert origin.heard_back() == 12
