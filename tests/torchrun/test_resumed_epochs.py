"""What a framework's epoch lacks after a save on request, and a handler inside a backward pass."""
import harness
import pytest
from loop import forks
from torchrun.runs import World

HOLD = """import sys, time, torch
from viaduct.torchrun.saving import words
RESUME = (*sys.argv[1:], None)[0]
def hold(step):
    print("trains step", step, flush=True)
    while step == 1 and words.own()[words.TARGET] in (0, words.DECIDING):
        time.sleep(0.02)
"""
LIGHTNING = """import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = torch.nn.Linear(1, 1)
    def on_train_epoch_start(self):
        self.seen = []
        self.log("epoch_number", 1.0)
        self.trainer.optimizers[0].param_groups[0]["lr"] *= {decay}
    def training_step(self, batch, _index):
        self.trainer.should_stop = True     # as EarlyStopping does, before min_epochs
        hold(self.global_step)
        self.seen.append(int(batch))
        return self.line(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
module = Module()
lightning.Trainer(
    default_root_dir="out", logger=False, enable_progress_bar=False, min_epochs=1, max_epochs=1,
    callbacks=[lightning.pytorch.callbacks.GradientAccumulationScheduler({{0: 2}})]
).fit(module, torch.utils.data.DataLoader(torch.arange(8.)[:, None]), ckpt_path=RESUME)
print("ends with", module.global_step, module.seen)
"""
TRAINER = """import transformers
class Net(torch.nn.Linear):
    def forward(self, x):
        hold(trainer.state.global_step)
        return {"loss": super().forward(x).sum()}
trainer = transformers.Trainer(Net(1, 1), transformers.TrainingArguments(
    "out", use_cpu=True, report_to=[], num_train_epochs=1, ignore_data_skip=True),
    train_dataset=[{"x": torch.ones(1)}] * 32)
trainer.train(RESUME)
"""
# PyTorch turns an exception in the callback of a future into a RuntimeError.
HANDLER = """import os, signal
os.makedirs("out", exist_ok=True)
signal.signal(signal.SIGTERM, lambda *_: [torch.save(weight, "out/last.pt"), sys.exit(0)])
def wait_in_callback(_gradient):
    done = torch.futures.Future()
    done.set_result(0)
    done.then(lambda _: hold(1)).wait()
weight = torch.ones(1, requires_grad=True)
torch.optim.SGD([weight], 0.1).step()
weight.register_hook(wait_in_callback)
weight.sum().backward()
"""


def stopped(workspace, python, code, pattern):
    (workspace / "train.py").write_text(HOLD + code)
    world = World(workspace, workspace / "train.py", ranks=[1], saves="out", resume_args=[pattern],
                  forking=python)
    run = world.start()
    world.wait_for(lambda: "trains step 1" in world.output("a"))
    run.terminate()
    world.ends(run, 143, "stopped")
    assert not world.notices()
    return world


@pytest.mark.parametrize("decay", [1, pytest.param(0.5, marks=pytest.mark.full)])
def test_lightning_calls_the_hooks_that_begin_the_epoch(workspace, decay):
    with forks.python("lightning") as python:
        world = stopped(workspace, python, LIGHTNING.format(decay=decay), "out/*.ckpt")
        world.completed("--resume")
    assert "ends with 4 [4, 5, 6, 7]" in world.output("a")
    assert len(world.notices("epoch_begins_again")) == (decay != 1)


@pytest.mark.full
def test_a_trainer_that_skips_no_data_gets_a_notice(workspace):
    with forks.python("transformers.trainer") as python:
        world = stopped(workspace, python, TRAINER, "out/checkpoint-*")
        world.completed("--resume")
    assert "ignore_data_skip" in world.notices("epoch_begins_again")[0]


def test_a_handler_exits_inside_the_backward_pass(workspace):
    with forks.python("lightning") as python:
        world = stopped(workspace, python, HANDLER, "out/last.pt")
    assert harness.report(world.dir)["checkpoint"]["step"] == 1
