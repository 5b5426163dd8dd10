"""The Trainer of bench/restarts.py: LOG STEPS SLEEP_S SAVE_STEPS [KEPT]. It resumes by itself.

With KEPT, it saves only after its first ten steps, and keeps so many saves.
"""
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
KEPT, EARLY_SAVES = (int(sys.argv[5]), 10) if sys.argv[5:] else (1, 0)
SAVE_BYTES = 50_000_000 if EARLY_SAVES else 100_000_000


class Net(torch.nn.ModuleList):
    def loss(self, x: torch.Tensor) -> Any:
        return (self[0](x)[:, 0] - x.sin().sum(1)).square().mean()

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(SLEEP_S)
        return {"loss": self.loss(x)}


class Witness(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save |= state.global_step <= EARLY_SAVES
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
    save_total_limit=KEPT, report_to=[], disable_tqdm=True, ddp_find_unused_parameters=False),
    train_dataset=samples, callbacks=[Witness()]).train(bool(glob.glob("out/checkpoint-*")))
