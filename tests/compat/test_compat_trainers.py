"""The newest release's C programs train with today's library. Runs of the first one resume."""
from collections import defaultdict
from pathlib import Path

import harness
import pytest
from releases import FIRST, NEWEST, TODAY, release
from stored import EPOCH_STEPS, SAMPLES, write_job

SAMPLES_TRAINER = Path(__file__).with_name("samples_trainer.c")


def train_with(build, trainer, folder, *args, failpoint=None):
    return build.train(folder, "--worker", trainer, "export=null", *args, failpoint=failpoint)


def losses(folder):
    return [line["loss"] for line in harness.json_lines(folder / "run/metrics.jsonl")]


def test_example_trainer_as_binary_and_compiled_anew(workspace):
    old = release(NEWEST)
    source = old.tree / "tests/e2e/own_trainer.c"
    binary = old.compile(source, workspace / "binary")
    wanted = train_with(old, binary, write_job(workspace / "old"))
    for trainer in (binary, TODAY.compile(source, workspace / "rebuilt")):
        got = train_with(TODAY, trainer, write_job(workspace / f"by-{trainer.name}"))
        assert got["weights_sha256"] == wanted["weights_sha256"], trainer.name
        assert losses(workspace / f"by-{trainer.name}") == losses(workspace / "old")


def test_a_binary_without_the_size_is_told_the_upgrade_step(workspace):
    trainer = release(FIRST).compile(SAMPLES_TRAINER, workspace / "trainer")
    result = TODAY.call("run", "job.yaml", "--dir", "run", "--worker", trainer, "export=null",
                        cwd=write_job(workspace / "job"), code=3)
    assert "set it to sizeof(struct viaduct_config)" in " ".join(result.stderr.split())


def assert_each_sample_once(folder, epochs):
    """By what the trainer was given. Of a lane that was computed again, the last time counts."""
    lanes = {}
    for line in (folder / "samples").read_text().splitlines():
        step, lane, epoch, *samples = map(int, line.split())
        lanes[step, lane] = epoch, samples
    by_epoch, by_step = defaultdict(list), defaultdict(int)
    for (step, _), (epoch, samples) in lanes.items():
        by_epoch[epoch] += samples
        by_step[step] += len(samples)
    assert {epoch: sorted(samples) for epoch, samples in by_epoch.items()} == {
        epoch: list(range(SAMPLES)) for epoch in range(epochs)}
    return [by_step[step] for step in sorted(by_step)]


# Each start of today's build: the step that it ends with, and what dies on the way.
@pytest.mark.parametrize(("starts", "sites"), [
    pytest.param([(18, None)], None, id="at once"),
    pytest.param([(9, None), (11, None), (14, None), (18, None)], None, id="more stops"),
    pytest.param([(18, "coordinator-commit:kill:2,worker-reduce:kill:3")], None, id="kills"),
    pytest.param([(18, "coordinator-view:kill:1")], None, id="kill before the plan"),
    pytest.param([(18, "ps-apply:kill:1")], harness.two_sites(1, 1)[:1], id="rollback"),
])
def test_epoch_of_the_first_release_is_finished(starts, sites, workspace):
    trainer = release(FIRST).compile(SAMPLES_TRAINER, workspace / "trainer")
    folder = write_job(workspace / "job")
    train_with(release(FIRST), trainer, folder, f"train.steps={EPOCH_STEPS + 2}")
    TODAY.compile(SAMPLES_TRAINER, trainer)
    more = [f"sites={sites}"] if sites else []
    for steps, failpoint in starts:
        train_with(TODAY, trainer, folder, "--resume", f"train.steps={steps}", *more,
                   failpoint=failpoint)
        fired = list((folder / "run/state").glob("failpoint*"))
        assert len(fired) == (len(failpoint.split(",")) if failpoint else 0)
    assert bool(harness.events(folder / "run", "rollback")) == bool(sites)
    assert assert_each_sample_once(folder, 3) == [64, 64, 64, 64, 64, 10] * 2 + [55] * 6
