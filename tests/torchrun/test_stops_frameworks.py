"""A Trainer and Lightning save on request, and keep their batch without a site."""
import collections
import json
import re
import sys
from pathlib import Path

import harness
import pytest
from loop import forks
from torchrun.runs import World, torchrun

SCRIPT = Path(__file__).with_name("scripts") / "framework.py"
MODULES = {"trainer": "transformers.trainer", "lightning": "lightning"}
KINDS = pytest.mark.parametrize("kind", MODULES)
DEEPSPEED = {"DS_ACCELERATOR": "cpu", "PYTHONPATH": f"{sys.prefix}/deepspeed"}


class Training(World):
    def __init__(self, folder, kind, holds, **more):
        super().__init__(folder, SCRIPT, kind, folder, saves="out", **more,
                         resume_args=["out/*.ckpt" if kind == "lightning" else "out/checkpoint-*"])
        self.kind = kind
        for step in holds:
            (folder / f"hold-{step}").touch()

    def at(self, step, size=2):
        self.wait_for(lambda: len(list(self.folder.glob(f"at-{step}-*-of-{size}"))) == size)

    def check(self, tolerance=0, **environment):
        """No step is repeated, each has the samples of torchrun's, and the end comes once."""
        python = ["--no-python", self.forking] if self.forking else []
        found, wanted = self.output("a") + self.output("b"), torchrun(
            self.folder / "oracle", 2, *python, SCRIPT, self.kind, self.folder, **environment)
        assert samples(found) == samples(wanted) and len(samples(found)) == 16
        assert weights(found) == pytest.approx(weights(wanted), abs=tolerance, rel=0)
        assert not harness.report(self.dir)["restarts"] and harness.report(self.dir)["steps"] == 16

    def kinds(self):
        return {each["kind"] for each in harness.events(self.dir, "notice")}


def samples(output):
    found = collections.defaultdict(list)
    for step, rows in re.findall(r"^STEP (\d+) (.*)", output, re.MULTILINE):
        found[step] = sorted(found[step] + json.loads(rows))
    return found


def weights(output):
    return [each for row in re.findall(r"WEIGHTS (.*)", output) for each in json.loads(row)]


@KINDS
def test_a_site_leaves_and_returns(workspace, kind):
    with forks.python(MODULES[kind]) as python:
        world = Training(workspace, kind, [2, 10], hub=True, sync={"between": {"wait": "1h"}},
                         forking=None if forks.FULL else python)
        run, joins = world.start(), [world.join("a"), world.join("b")]
        world.at(2)
        joins[0].terminate()
        world.at(10, size=1)
        joins[0].wait()
        joins[0] = world.join("a")
        world.ends(run)
        assert [each.wait() for each in joins] == [0, 0]
        world.check(1e-6)
    assert world.kinds() - {"few_copies"} == {"smaller_world", "batch_kept", "restarted",
                                              "site_waits"}
    assert "may change" not in world.terminal()


@pytest.mark.full
@KINDS
def test_a_signal_to_all_processes_in_the_last_step_of_an_epoch(workspace, kind):
    world = Training(workspace, kind, [7])
    run = world.start()
    world.at(7)
    world.terminate_all()
    world.ends(run, 143, "stopped")
    world.completed("--resume")
    world.check()
    assert world.kinds() == {"restarted"}


@pytest.mark.full
@KINDS
def test_saves_by_time_change_nothing(workspace, kind):
    with forks.python(MODULES[kind]) as python:
        world = Training(workspace, kind, [2, 5, 9], checkpoint={"every": "2s"},
                         forking=None if forks.FULL else python)
        world.completed()
        world.check()
    assert {3, 6} & {each["step"] for each in harness.events(world.dir, "checkpoint")}
    assert not world.notices()


@pytest.mark.full
def test_deepspeed_saves_and_then_waits_for_the_site(workspace):
    world = Training(workspace, "zero2", [2], hub=True, sync={"between": {"wait": "1h"}})
    run, joins = world.start(), [world.join(site, **DEEPSPEED) for site in "ab"]
    world.at(2)
    assert world.viaduct("drain", world.dir, "--site", "b").wait() == 0
    world.wait_for(lambda: world.notices("world_too_small"))
    assert "DeepSpeed" in world.notices("world_too_small")[0] and joins[1].wait() == 0
    joins[1] = world.join("b", **DEEPSPEED)
    world.ends(run)
    assert [each.wait() for each in joins] == [0, 0]
    world.check(**DEEPSPEED)


SEARCH = """import time, lightning, torch
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line, self.lr = torch.nn.Linear(1, 1), 0.1
    def training_step(self, batch, _index):
        print("searches in step", self.global_step, flush=True)
        time.sleep(0.05)
        return self.line(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)
trainer = lightning.Trainer(default_root_dir="out", logger=False, enable_progress_bar=False)
lightning.pytorch.tuner.Tuner(trainer).lr_find(
    Module(), torch.utils.data.DataLoader(torch.ones(100, 1)), num_training=100_000)
"""


@pytest.mark.full
def test_a_search_for_the_learning_rate_is_not_saved_as_the_training(workspace):
    (workspace / "search.py").write_text(SEARCH)
    world = World(workspace, workspace / "search.py", ranks=[1], saves="out",
                  resume_args=["out/*.ckpt"])
    run = world.start()
    world.wait_for(lambda: "searches in step 3" in world.output("a"))
    run.terminate()
    world.ends(run, 143, "stopped")
    assert not (world.site("a") / "out/last.ckpt").exists()
    assert "Tuner" in world.notices("no_save_on_request")[0]
