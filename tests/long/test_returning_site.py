"""Real runs through a hub, in which a site returns with an empty disk and lacks the older saves."""
import contextlib
import json
import os
import re
import shlex
import shutil
import signal
from pathlib import Path

import harness
import pytest
from torchrun import held_saves
from torchrun.folder_sites import files_in
from torchrun.runs import World, torchrun
from torchrun.test_life import Living

NOTICE = "site_catches_up"
TRAINER = """import os, sys, time, torch
from transformers import Trainer, TrainerCallback, TrainingArguments
gates, rank = sys.argv[1], os.environ["RANK"]
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(300, 300)
    def forward(self, x, labels):
        return {"loss": (self.linear(x).mean(-1) - labels).pow(2).mean()}
class Gates(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        open(f"{gates}/at-{state.global_step}-{rank}", "w").close()
        while os.path.exists(f"{gates}/hold-{state.global_step}"):
            time.sleep(0.05)
torch.manual_seed(0)
net, data = Net(), [{"x": torch.randn(300), "labels": torch.tensor(1.)} for _ in range(128)]
args = TrainingArguments(
    "out", use_cpu=True, max_steps=12, save_steps=2, eval_strategy="steps", eval_steps=2,
    save_total_limit=4, load_best_model_at_end=True, metric_for_best_model="age",
    per_device_train_batch_size=2, learning_rate=1e-3, report_to=[], disable_tqdm=True,
    ddp_backend="gloo")
trainer = Trainer(model=net, args=args, train_dataset=data, eval_dataset=data[:4],
                  compute_metrics=lambda _: {}, callbacks=[Gates()])
evaluate = trainer.evaluate
trainer.evaluate = lambda **more: {**evaluate(**more), "eval_age": -trainer.state.global_step}
trainer.train(resume_from_checkpoint=sys.argv[2] if sys.argv[2:] else None)
print("ends with", net.linear.weight.double().sum().item(), trainer.state.best_model_checkpoint,
      flush=True)
"""


class Returns:
    """Holds the older saves back until let_flow(). A process that opens one still gets it."""

    patience_s = 100

    def begin(self):
        spec = json.loads(self.spec.read_text())
        for site in spec["sites"][1:]:
            site["token"] = "reusable"
        self.spec.write_text(json.dumps(spec))
        (gate := self.gates / "older-saves").touch()
        python = self.folder / "bin/python3"
        python.write_text(python.read_text().replace(
            "own=", f'shift 2; set -- {shlex.join([held_saves.__file__, str(gate)])} "$@"\nown='))
        self.run, self.joins = self.start(), {name: self.join(name) for name in "ab"}

    def let_flow(self):
        (self.gates / "older-saves").unlink()

    def lose(self, name):
        for pid in self.joins[name].pid, *Living.pids_of(self, name):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.joins[name].wait()
        self.wait_for(lambda: not Living.pids_of(self, name))
        for folder in self.folder / f"join-{name}", self.site(name) / "out":
            shutil.rmtree(folder)

    def rejoin(self, name):
        self.joins[name] = self.join(name)

    def sockets(self, name):
        """Unlike rglob(), os.walk() passes over a folder that the run removes meanwhile."""
        root = self.site(name) / "out"
        paths = (Path(folder, each) for folder, _, names in os.walk(root) for each in names)
        return sorted(str(path.relative_to(root)) for path in paths if path.is_socket())

    def copies(self, name):
        return sorted(int(path.name[5:])
                      for path in self.folder.glob(f"join-{name}/ckpt/{name}/step-*"))

    def alarm(self):
        return json.loads(harness.viaduct("status", self.dir, "--json").stdout).get("alarm") or ""

    def end(self):
        for process in self.run, *self.joins.values():
            self.ends(process)
        assert files_in(self.site("a") / "out") == files_in(self.site("b") / "out")
        assert not self.sockets("a") and not self.sockets("b")


class Training(Returns, World):
    pass


class Plain(Returns, Living):
    def __init__(self, folder, **more):
        """Site b has returned, and the ranks hold after step 17. Each save has a large file."""
        super().__init__(folder, (12, 17), hub=True, **more)
        for step in 5, 10, 15:
            self.order(step, 0, f"Path('out/model-{step}.pt').write_bytes(b'{step:02}' * 600_000)")
        self.begin()
        self.at(12, 0)
        self.copied(10)
        self.lose("b")
        self.rejoin("b")
        self.at(12, 1)
        self.release(12)
        self.at(17, 1)
        self.wait_for(lambda: 15 in self.copies("a"))

    def check(self):
        self.end()
        assert "total 630" in self.output("b")
        assert (self.site("b") / "out/model-5.pt").read_bytes() == b"05" * 600_000


@pytest.mark.parametrize("name", "ab")
def test_a_trainer_deletes_and_loads_saves_that_have_not_arrived(workspace, name):
    (gates := workspace / "gates").mkdir()
    (workspace / "code").mkdir()
    (script := workspace / "code/train.py").write_text(TRAINER)
    (wanted,) = set(re.findall(r"ends with \S+ out/checkpoint-2",
                               torchrun(workspace / "plain", 2, script, workspace / "plain")))
    for step in 9, 11:
        (gates / f"hold-{step}").touch()
    world = Training(workspace, script, gates, saves="out", resume_args=["out/checkpoint-*"],
                     hub=True)
    world.gates, other = gates, "ab".replace(name, "")
    world.begin()
    world.wait_for(lambda: 8 in world.copies("a") and 8 in world.copies("b"))
    assert not world.notices(NOTICE)
    world.lose(name)
    (gates / "hold-9").unlink()
    world.rejoin(name)

    def older(*steps):
        return [f"checkpoint-{step}/{file}" for step in steps
                for file in ("model.safetensors", "optimizer.pt")]

    world.wait_for(lambda: 10 in world.copies(other) and world.sockets(name) == older(2, 6))
    assert not world.copies(name) and len(world.notices(NOTICE)) == 1
    world.wait_for(lambda: f"site {name} has no copy until older saves arrive" in world.alarm())
    (gates / "hold-11").unlink()
    world.wait_for(lambda: wanted in world.output("a") and wanted in world.output("b"))
    assert world.sockets(name) == ["checkpoint-2/optimizer.pt"] and world.run.poll() is None
    world.let_flow()
    world.end()
    assert files_in(world.site(name) / "out").keys() == files_in(workspace / "plain/out").keys()
    assert not world.notices("not_resumed")


def test_a_stop_does_not_wait_for_the_older_saves(workspace):
    world = Plain(workspace)
    assert world.sockets("b") == ["model-5.pt"] and not world.copies("b")
    assert world.viaduct("stop", world.dir).wait() == 0
    for process in world.run, *world.joins.values():
        world.ends(process, 0, "stopped")
    assert "lacks model-5.pt" in world.notices(NOTICE)[-1] and not world.sockets("b")
    world.run, world.joins = world.start("--resume"), {name: world.join(name) for name in "ab"}
    world.wait_for(lambda: world.sockets("b") == ["model-5.pt"])
    world.let_flow()
    world.wait_for(lambda: world.copies("b") == [15] and not world.alarm())
    world.release(17)
    world.check()


def test_the_only_holder_hands_its_saves_over_before_it_leaves(workspace):
    world = Plain(workspace, sync={"between": {"wait": "30s"}})
    world.viaduct("drain", world.dir, "--site", "a")
    world.wait_for(lambda: "terminated in start 1" in world.output("b"))
    assert world.joins["a"].poll() is None
    world.let_flow()
    world.wait_for(lambda: "rank 0 of 1 after step 15" in world.output("b"))
    world.release(17)
    world.ends(world.run)
    assert (world.site("b") / "out/model-5.pt").read_bytes() == b"05" * 600_000


def test_a_run_fails_if_the_only_holder_is_given_up(workspace):
    world = Plain(workspace, sync={"between": {"wait": "30s"}})
    world.lose("a")
    world.wait_for(lambda: harness.events(world.dir, "site needed"))
    world.viaduct("drain", world.dir, "--site", "a", "--give-up").wait()
    world.ends(world.run, 3, "failed")
    assert "no site holds a copy" in " ".join(world.terminal().split())
    assert world.output("b").count("after step") == 1 and not world.sockets("b")

    world.joins["b"].wait()
    world.release(17)
    world.run = world.start("--resume", "--from", "out/save.json")
    world.joins = {name: world.join(name) for name in "ab"}
    world.end()
    assert "total 630" in world.output("b")


def test_a_script_that_drops_the_library_gets_all_files_before_it_starts(workspace):
    world = Plain(workspace, script='LD_PRELOAD= "$@"')
    assert not world.sockets("b") and 10 in world.copies("b")
    assert not any("during the training" in text for text in world.notices(NOTICE))
    world.release(17)
    world.check()
