"""Prints what viaduct.adapt answers to each Trainer that cannot work, as in a rank of a run."""
import json
import os
import sys
import types
from unittest import mock

import torch
import transformers

import viaduct

os.environ["VIADUCT_LOOP"] = json.dumps({
    "sites": ["a"], "ranks": [1], "between": {"mode": "sync"},
    "checkpoint": dict.fromkeys(("every", "keep", "ram_every")),
    "train": dict.fromkeys(("batch", "epochs", "steps"))})


class OwnLoop(transformers.Trainer):
    def _inner_training_loop(self):
        pass


def make(kind=transformers.Trainer, **options):
    return kind(torch.nn.Linear(1, 1),
                transformers.TrainingArguments(sys.argv[1], use_cpu=True, report_to=[], **options))


def changed(part, **values):
    trainer = make()
    owner = trainer.args if part == "args" else trainer.accelerator.state
    vars(owner).update(values)
    try:
        viaduct.adapt(trainer)
    finally:
        vars(owner).update(dict.fromkeys(values))


CASES = {
    "'accelerate>=1.10'": mock.patch("accelerate.__version__", "1.9.0")(
        lambda: viaduct.adapt(make())),
    "auto_find_batch_size": lambda: make(viaduct.adapt(transformers.Trainer),
                                         auto_find_batch_size=True),
    "loop of its own": lambda: viaduct.adapt(make(OwnLoop)),
    "generates its samples": lambda: changed("args", num_generations=4),
    "Set the FSDP version to 2": lambda: changed(
        "state", fsdp_plugin=types.SimpleNamespace(fsdp_version=1)),
    "one run for each trial": lambda: viaduct.adapt(make()).hyperparameter_search(),
    "use viaduct.Accelerator": lambda: viaduct.adapt(torch.nn.Linear(1, 1)),
    "use_cpu=True": lambda: changed("state", num_processes=2),
}
answers = {}
for words, case in CASES.items():
    try:
        case()
        answers[words] = "accepted"
    except (TypeError, ValueError, RuntimeError) as why:
        answers[words] = str(why)
print(json.dumps(answers))
