"""What bench/slow_links.py and quality.py train: a GPT that learns a dictionary letter by letter.

With one seed, all have the same first weights, rates, and samples at each site and step.
"""
from __future__ import annotations

import gzip
import math
import statistics
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional

SITES, LETTERS, HEADS = 2, 128, 4
WARMUP_SHARE, LAST_RATE_SHARE = 0.1, 0.1


class Job(NamedTuple):
    text: str
    seed: int
    lr: float
    steps: int
    width: int
    layers: int
    batch: int          # rows of a site
    context: int
    held_back: int      # rows


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv, self.out, self.up, self.down = (nn.Linear(a * width, b * width, bias=False)
                                                  for a, b in ((1, 3), (1, 1), (1, 4), (4, 1)))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(_norm(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(_norm(x))))


def _norm(x: torch.Tensor) -> torch.Tensor:
    return functional.layer_norm(x, x.shape[-1:])


class GPT(nn.Module):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, job.width)
        self.places = nn.Embedding(job.context, job.width)
        self.blocks = nn.Sequential(*(Block(job.width) for _ in range(job.layers)))
        generator = torch.Generator().manual_seed(job.seed)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.02, generator=generator)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """The mean loss."""
        rows = rows.long()
        x = self.blocks(self.letters(rows[:, :-1]) + self.places.weight)
        logits = _norm(x) @ self.letters.weight.T
        return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


class Text:
    """No row of `training` occurs twice, and none overlaps with one that is held back."""

    def __init__(self, job: Job) -> None:
        with (gzip.open if job.text.endswith((".dz", ".gz")) else open)(job.text, "rb") as file:
            text = torch.frombuffer(bytearray(file.read()), dtype=torch.uint8) % LETTERS
        rows = text.unfold(0, job.context + 1, job.context + 1)
        order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
        held, rest = order[:job.held_back], order[job.held_back:]
        chosen = torch.randperm(len(rest), generator=torch.Generator().manual_seed(job.seed))
        self._job, needed = job, job.steps * SITES * job.batch
        if needed > len(rest):
            raise ValueError(f"{job.text} is too short for {job.steps} steps")
        self.training, self.held_back = rows[rest[chosen[:needed]]], rows[held]

    def batch(self, step: int, site: int) -> torch.Tensor:
        """As run.loader deals `training`."""
        size = SITES * self._job.batch
        return self.training[step * size + site:(step + 1) * size:SITES]

    @torch.no_grad()
    def loss(self, model: GPT) -> float:
        return statistics.mean(float(model(part)) for part in self.held_back.split(32))


def optimizer_of(model: nn.Module, job: Job) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), job.lr, (0.9, 0.95), weight_decay=0.1, fused=True)


def prepare_step(model: GPT, optimizer: torch.optim.Optimizer, job: Job, step: int) -> None:
    """Clips the gradients, and sets the rate."""
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    decay = (1 + math.cos(math.pi * step / job.steps)) / 2
    share = min((step + 1) / (WARMUP_SHARE * job.steps),
                LAST_RATE_SHARE + (1 - LAST_RATE_SHARE) * decay)
    for group in optimizer.param_groups:
        group["lr"] = job.lr * share
