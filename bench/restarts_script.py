"""The Trainer of bench/restarts.py. It resumes by itself.

With a further argument, it saves only after its first ten steps, and keeps so many saves.
"""
from __future__ import annotations

import glob
import os
import sys
from pathlib import Path
from typing import Any

import restarts_work as work
import torch
import transformers

KEPT, EARLY_SAVES = (int(sys.argv[5]), 10) if sys.argv[5:] else (1, 0)
SAVE_BYTES = work.SAVE_BYTES // 2 if EARLY_SAVES else work.SAVE_BYTES


class Net(torch.nn.ModuleList):
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": work.batch_loss(x)}


class Witness(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save |= state.global_step <= EARLY_SAVES
        if state.is_world_process_zero:
            work.note(state.global_step)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            Path(f"out/checkpoint-{state.global_step}/more.bin").write_bytes(os.urandom(SAVE_BYTES))


samples: Any = [{"x": x} for x in work.ROWS]
transformers.Trainer(Net([work.LAYER]), transformers.TrainingArguments(
    "out", use_cpu=True, max_steps=work.STEPS, learning_rate=1e-3, save_steps=work.SAVE_STEPS,
    save_total_limit=KEPT, report_to=[], disable_tqdm=True, ddp_find_unused_parameters=False),
    train_dataset=samples, callbacks=[Witness()]).train(bool(glob.glob("out/checkpoint-*")))
