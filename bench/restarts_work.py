"""What the programs of bench/restarts.py share. Their arguments: LOG STEPS SLEEP_S SAVE_STEPS."""
from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from typing import Any

import torch

LOG, STEPS, SLEEP_S = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
SAVE_STEPS, SAVE_BYTES = int(sys.argv[4]), 100_000_000
torch.manual_seed(0)
LAYER, ROWS = torch.nn.Linear(8, 1), torch.randn(1024, 8)


def loss_of(x: torch.Tensor) -> Any:
    return (LAYER(x)[:, 0] - x.sin().sum(1)).square().mean()


def batch_loss(x: torch.Tensor) -> Any:
    time.sleep(SLEEP_S)
    return loss_of(x)


def rows_of(step: int, rank: int) -> torch.Tensor:
    return ROWS[(2 * step + rank) % 128::128]


def note(step: int) -> None:
    weights = b"".join(each.detach().numpy().tobytes() for each in LAYER.parameters())
    with open(LOG, "a") as log, torch.no_grad():
        print(json.dumps({"step": step, "at_s": time.monotonic(), "pid": os.getpid(),
                          "loss": loss_of(ROWS).item(),
                          "weights": hashlib.sha256(weights).hexdigest()}), file=log)
