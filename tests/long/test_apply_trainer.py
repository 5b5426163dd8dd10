"""A Hugging Face Trainer through a hub: a fix, a mistake, and sites that come and go."""
import re
import time

from torchrun.test_versions import Steered

PROGRAM = """import os, sys, time, torch, words
from transformers import Trainer, TrainerCallback, TrainingArguments
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(4, 1)
    def forward(self, x, labels):
        return {"loss": (self.linear(x).squeeze(-1) - labels).pow(2).mean()}
class Tell(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        batch = args.world_size * args.train_batch_size * args.gradient_accumulation_steps
        print(f"step {state.global_step}: {words.NAME} of {args.world_size}, batch {batch}, "
              f"at {time.time()}")
        ends = torch.tensor([float(os.path.exists(sys.argv[1]))])
        torch.distributed.all_reduce(ends)
        control.should_training_stop = bool(ends)
        time.sleep(0.2)
args = TrainingArguments("out", use_cpu=True, max_steps=10000, save_steps=5000, report_to=[],
                         per_device_train_batch_size=2, gradient_accumulation_steps=3,
                         disable_tqdm=True, ddp_backend="gloo")
data = [{"x": torch.full([4], i / 1200), "labels": torch.tensor(1.)} for i in range(1200)]
Trainer(model=Net(), args=args, train_dataset=data, callbacks=[Tell()]).train(
    resume_from_checkpoint=sys.argv[2] if sys.argv[2:] else None)
"""


def test_a_trainer_repeats_no_step(workspace):
    world = Steered(workspace, program=PROGRAM, resume_args=["out/checkpoint-*"])
    run, a, b = world.start(), world.join("a"), world.join("b")
    world.trains("first of 2", "a", "b")
    world.name("second")
    world.apply()
    world.trains("second of 2", "a", "b")

    script = world.code / "train.py"
    script.write_text(PROGRAM.replace("sys.argv[2] if sys.argv[2:] else None", "None"))
    assert "without having opened its save" in world.apply(code=3)
    script.write_text(PROGRAM)
    world.trains("second of 2", "a", "b")

    world.sites(*"abcd")
    assert "sites together can: 1, 2, 3, 6" in world.apply(world.spec, code=2)
    world.sites(*"abc")
    world.apply(world.spec)
    c = world.join("c")
    world.trains("second of 3", "a", "b", "c")
    world.sites(*"bc")
    world.apply(world.spec)
    world.trains("second of 2", "b", "c")
    world.wait_for(lambda: a.poll() == 0)

    world.viaduct("drain", world.dir, "--site", "c").wait()
    world.wait_for(lambda: c.poll() is not None)
    c, left_s = world.join("c"), time.time()
    world.trains("second of 2", "b", "c")
    world.finish(run, b, c)

    rows = [(int(step), int(batch), float(at)) for step, batch, at in re.findall(
        r"step (\d+): .*, batch (\d+), at (\S+)", world.output("b"))]
    rows = [row for row in rows if row[0] > 2]      # the mistake began at step 1 again
    steps = [row[0] for row in rows]
    assert steps == list(range(3, 3 + len(steps))) and {row[1] for row in rows} == {12}
    print("pauses in s:", [(round(after[2] - before[2], 1), after[2] > left_s)
                           for before, after in zip(rows, rows[1:]) if after[2] - before[2] > 2])
