"""What all systems of bench/slow_links.py train: a GPT that learns a dictionary letter by letter.

With one seed, all have the same first weights, rates, and samples at each site and step.
"""
from __future__ import annotations

import gzip
import json
import math
import os
import statistics
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

SITES, LETTERS, HEADS = 2, 128, 4
WARMUP_SHARE, LAST_RATE_SHARE = 0.1, 0.1
CURVE_POINTS = 20
CURVE_SHARE = 1 / 8     # of the held-back rows, for a point of the curve
SAMPLE_STRIDE = 101     # of the weights that show how far the sites are apart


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
    def loss(self, model: GPT, share: float = 1) -> float:
        parts = self.held_back[:math.ceil(share * len(self.held_back))].split(32)
        return statistics.mean(float(model(part)) for part in parts)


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


class Site:
    """One of the two trainers. systems.py sets its variables."""

    def __init__(self) -> None:
        torch.set_num_threads(1)
        self.number, self.folder = int(os.environ["RIVALS_SITE"]), Path(os.environ["RIVALS_LOG"])
        self.job = Job(**json.loads(os.environ["LINKS_JOB"]))
        self.setting = json.loads(os.environ["LINKS_SETTING"])
        self.model, self.text = GPT(self.job), Text(self.job)
        self.optimizer = optimizer_of(self.model, self.job)
        self._first = self._weights()[::SAMPLE_STRIDE].clone()
        self._times: list[float] = []
        self._kept: list[tuple[int, torch.Tensor]] = []
        self._cpu_s = 0.0

    def _weights(self) -> torch.Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def tell(self, word: str, value: Any = True) -> None:
        """To the other site and the benchmark, outside of the link."""
        partial = self.folder / f"partial-{self.number}"
        partial.write_text(json.dumps(value))
        partial.replace(self.folder / f"{word}-{self.number}")

    def heard(self, word: str) -> Any:
        """None: the other site has not told it yet."""
        path = self.folder / f"{word}-{1 - self.number}"
        return json.loads(path.read_text()) if path.exists() else None

    def meet(self, word: str) -> None:
        self.tell(word)
        while not self.heard(word):
            time.sleep(0.01)

    def mark(self) -> None:
        """Before each step, and after the last exchange. Weights are judged when the clock stands.
        """
        step, steps = len(self._times), self.job.steps
        self._times.append(time.monotonic())
        if step in (0, steps):
            self._cpu_s = time.thread_time() - self._cpu_s
        if step and step * CURVE_POINTS // steps > (step - 1) * CURVE_POINTS // steps:
            self._kept.append((step, self._weights()))

    def finish(self) -> None:
        """Each site judges half of the curve, and its last weights."""
        if len(self._times) != self.job.steps + 1:
            raise RuntimeError("this process has not made all steps, so its times mean nothing")
        times, curve = [moment - self._times[0] for moment in self._times], []
        for step, weights in self._kept[self.number:-1:SITES] + self._kept[-1:]:
            nn.utils.vector_to_parameters(weights, self.model.parameters())
            curve.append([step, times[step], self.text.loss(self.model, CURVE_SHARE)])
        self.tell("result", {
            "loss": self.text.loss(self.model), "seconds": times[-1], "cpu_s": self._cpu_s,
            "step_s": statistics.median(b - a for a, b in zip(times, times[1:])), "curve": curve,
            "parameters": len(self._weights()),
            "moved": (self._weights()[::SAMPLE_STRIDE] - self._first).tolist()})
