"""viaduct.TrainerCallback: a Hugging Face Trainer in a run, against the same Trainer alone with gradient accumulation. The parameter servers are in this process.
Prints TAP."""
import os
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "python")]
sys.path.append(str(ROOT / "tests/e2e"))        # has a packaging.py

import torch                                    # noqa: E402
import transformers                             # noqa: E402
from harness import finish, test                # noqa: E402
from pytorch_device import DEVICE               # noqa: E402
from pytorch_models import SAMPLES, Text, hugging_face      # noqa: E402
from pytorch_servers import Servers, serve      # noqa: E402

import viaduct                                  # noqa: E402
from viaduct import library                     # noqa: E402

torch.set_num_threads(1)
STEPS = 25      # a pass has 20


class Texts(Text):
    """As tokenizers make them; every third is padded, so the loss is a mean over tokens."""

    def __getitem__(self, i):
        ids = super().__getitem__(i)[0]
        labels = ids.clone()
        if i % 3 == 0:
            labels[8:] = -100
        return {"input_ids": ids, "labels": labels}


class InOrder(torch.utils.data.SequentialSampler):
    """A run's order, for the Trainer that is alone."""

    def __init__(self):
        self.passes = 0

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        self.passes += 1
        return iter(library.order(1, SAMPLES, self.passes - 1, 0, SAMPLES))


class Trainer(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return InOrder()


def train(steps=STEPS):
    """Losses and evaluations that the Trainer logged, with rates and the model."""
    model = hugging_face()
    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            output_dir=folder, max_steps=steps, per_device_train_batch_size=8, gradient_accumulation_steps=4, learning_rate=1e-2, warmup_steps=5,
            lr_scheduler_type="cosine", weight_decay=0.1, logging_steps=1, eval_strategy="steps", eval_steps=10, save_steps=10, report_to=[], use_cpu=DEVICE.type == "cpu",
            disable_tqdm=True)
        if args.n_gpu > 1:
            args._n_gpu = 1         # else it spreads each batch over all
        trainer = Trainer(model, args, train_dataset=Texts(), eval_dataset=torch.utils.data.Subset(Texts(), range(32)), callbacks=[viaduct.TrainerCallback()])
        trainer.train()
        saved = sorted(os.listdir(folder))
    logged = trainer.state.log_history
    return [[line[k] for line in logged if k in line] for k in ("loss", "eval_loss", "learning_rate")], model, saved


def near(a, b):
    return len(a) == len(b) and all(abs(x - y) <= 1e-4 * max(abs(x), 1e-6) for x, y in zip(a, b))


sys.stdout, shown = sys.stderr, sys.stdout      # the Trainer prints its logs
alone, wanted, _ = train()
os.environ["VIADUCT_RUN"] = "in this process"
servers = Servers(SAMPLES, 32, 4, STEPS)
serve(servers)
joined, model, saved = train()
viaduct.run.Run.entered = False     # as another process
try:
    train(steps=30)
    said = ""
except ValueError as why:
    said = str(why)
sys.stdout = shown
for name, a, b in zip(("losses", "evaluations in the middle and at the end", "learning rates"), alone, joined):
    test(f"a Trainer in a run: {name} as alone", a and near(a, b), f"{a}\n{b}")
far = max((a - b).abs().max().item() for a, b in zip(wanted.parameters(), model.parameters()))
test("... weights too", far < 1e-3, far)
test("its evaluation reaches the run's metrics; it writes no checkpoints of its own", "eval_loss" in servers.values and not saved, f"{servers.values} {saved}")
test(f"a schedule for another number of steps is refused: {said[:80]}", "max_steps=25" in said, said)
with tempfile.TemporaryDirectory() as unused:
    several = transformers.TrainingArguments(output_dir=unused, per_device_train_batch_size=4, report_to=[], use_cpu=DEVICE.type == "cpu")
    several._n_gpu = 8      # as on a node with eight GPUs
    loader = Trainer(hugging_face(), several, train_dataset=Texts(), callbacks=[viaduct.TrainerCallback()]).get_train_dataloader()
rows = {len(value) for value in next(iter(loader)).values()}
test("a Trainer leaves the GPUs of other ranks alone, and keeps its batch size", several.n_gpu == 1 and rows == {4}, rows)
finish()
