"""The Trainer of bench/restarts.py: LOG STEPS SLEEP_S SAVE_STEPS. It resumes by itself."""
from __future__ import annotations

import glob
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers

LOG, STEPS, SLEEP_S, SAVE_STEPS = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), sys.argv[4]
SAVE_BYTES = 100_000_000


class Net(torch.nn.ModuleList):
    def loss(self, x: torch.Tensor) -> Any:
        return (self[0](x)[:, 0] - x.sin().sum(1)).square().mean()

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(SLEEP_S)
        return {"loss": self.loss(x)}


class Witness(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            with open(LOG, "a") as log, torch.no_grad():
                print(json.dumps({"step": state.global_step, "at_s": time.monotonic(),
                                  "pid": os.getpid(), "loss": net.loss(rows).item()}), file=log)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            Path(f"out/checkpoint-{state.global_step}/more.bin").write_bytes(os.urandom(SAVE_BYTES))


torch.manual_seed(0)
net, rows = Net([torch.nn.Linear(8, 1)]), torch.randn(1024, 8)
samples: Any = [{"x": x} for x in rows]
transformers.Trainer(net, transformers.TrainingArguments(
    "out", use_cpu=True, max_steps=STEPS, learning_rate=1e-3, save_steps=int(SAVE_STEPS),
    save_total_limit=1, report_to=[], disable_tqdm=True, ddp_find_unused_parameters=False),
    train_dataset=samples, callbacks=[Witness()]).train(bool(glob.glob("out/checkpoint-*")))
