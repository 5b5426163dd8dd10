"""The program of lending.py: a plain Trainer. A sleep in each micro-batch stands for the GPU.

usage: lending_script.py SIZE STEPS SECONDS_AT_A SECONDS_AT_B. It reports to $BENCH_SOCKET.
"""
from __future__ import annotations

import json
import os
import socket
import sys
import time
from typing import Any

import torch
import transformers

SIZE, STEPS = map(int, sys.argv[1:3])
SLEEP_S = float(sys.argv[3 if os.environ["VIADUCT_SITE"] == "a" else 4])
WORDS, BATCH, LENGTH = 256, 2, 32


def main() -> None:
    torch.manual_seed(0)
    ends: list[float] = []

    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            ends.append(time.perf_counter())

    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=WORDS, hidden_size=32, intermediate_size=64, num_hidden_layers=1,
        num_attention_heads=2))
    model.register_forward_pre_hook(lambda *_: time.sleep(SLEEP_S))
    rows = torch.randint(WORDS, (2 * BATCH * SIZE * STEPS, LENGTH))
    transformers.Trainer(
        model, transformers.TrainingArguments(
            "out", per_device_train_batch_size=BATCH, gradient_accumulation_steps=SIZE,
            max_steps=STEPS, use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True),
        train_dataset=[{"input_ids": row, "labels": row} for row in rows], callbacks=[Clock()]
    ).train()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as bench:
        bench.connect(os.environ["BENCH_SOCKET"])
        bench.recv(1 << 10)
        bench.send(json.dumps([end - begin for begin, end in zip(ends, ends[1:])]).encode())
        bench.recv(1)       # an exit would take the CPU from the other job


main()
