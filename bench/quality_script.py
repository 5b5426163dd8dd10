"""The script of bench/quality.py: quality_script.py FOLDER JOB_AS_JSON alone|script|torchrun.

With one seed, a step has the same samples for any number of sites. The first site writes the loss
of held-back samples, and the last weights, into FOLDER.
"""
from __future__ import annotations

import gzip
import json
import math
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from links import letters
from quality_runs import Job
from torch import nn

import viaduct

PIXELS = 28
NEWTON_SCHULZ = 3.4445, -4.775, 2.0315


class Task(NamedTuple):
    model: nn.Module        # maps rows to their mean loss
    optimizers: list[torch.optim.Optimizer]
    training: torch.Tensor
    held_back: torch.Tensor


class Muon(torch.optim.Optimizer):
    """With updates as large as AdamW's. PyTorch's own uses bf16, which most CPUs only emulate."""

    @torch.no_grad()
    def step(self) -> None:     # type: ignore[override]
        (group,), (a, b, c) = self.param_groups, NEWTON_SCHULZ
        for weight in group["params"]:
            mean = self.state[weight].setdefault("momentum", torch.zeros_like(weight))
            x = weight.grad.lerp(mean.lerp_(weight.grad, 0.05), 0.95)
            is_tall = x.shape[0] > x.shape[1]
            x = (x.T if is_tall else x) / (x.norm() + 1e-7)
            for _ in range(5):
                gram = x @ x.T
                x = x.addmm(gram.addmm(gram, gram, beta=b, alpha=c), x, beta=a)
            weight.mul_(1 - 0.1 * group["lr"]).sub_(
                x.T if is_tall else x, alpha=0.2 * group["lr"] * math.sqrt(max(x.shape)))


class CNN(nn.Sequential):
    """A row is a label and its pixels."""

    def __init__(self, width: int) -> None:
        super().__init__(*(
            nn.Sequential(nn.Conv2d(a, b, 3, 2, 1, bias=False), nn.BatchNorm2d(b), nn.ReLU())
            for a, b in ((1, width // 4), (width // 4, width // 2), (width // 2, width // 2))),
            nn.Flatten(), nn.Linear(width // 2 * 4 * 4, 10))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        images = rows[:, 1:].reshape(-1, 1, PIXELS, PIXELS) / 128 - 0.5
        return nn.functional.cross_entropy(super().forward(images), rows[:, 0].long())


def image_task(job: Job) -> Task:
    def read(name: str, header_bytes: int) -> torch.Tensor:
        data = gzip.decompress(Path(job.data, f"{name}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=header_bytes)

    rows, held_back = (torch.cat([read(f"{part}-labels-idx1", 8)[:, None],
                                  read(f"{part}-images-idx3", 16).view(-1, PIXELS ** 2)], 1)
                       for part in ("train", "t10k"))
    model, needed = CNN(job.width), job.steps * job.batch
    order = torch.cat([torch.randperm(len(rows)) for _ in range(0, needed, len(rows))])
    optimizer = torch.optim.SGD(model.parameters(), job.lr, 0.9, weight_decay=5e-4, fused=True)
    return Task(model, [optimizer], rows[order[:needed]], held_back[:job.held_back])


def text_task(job: Job) -> Task:
    shape = letters.Job(job.data, job.seed, job.lr, job.steps, job.width, job.layers,
                        job.batch // letters.SITES, job.context,
                        job.held_back)
    model, text = letters.GPT(shape), letters.Text(shape)
    if job.first_weights:
        model.load_state_dict(torch.load(job.first_weights))
    optimizers = [letters.optimizer_of(model, shape)] if job.optimizer == "adamw" else [
        letters.optimizer_of(nn.ModuleList([model.letters, model.places]), shape),
        Muon(model.blocks.parameters(), {"lr": job.lr})]
    return Task(model, optimizers, text.training, text.held_back)


def rate(job: Job, step: int) -> float:
    decay, last = (1 + math.cos(math.pi * step / job.steps)) / 2, letters.LAST_RATE_SHARE
    return job.lr * job.rate_share * min((step + 1) / (letters.WARMUP_SHARE * job.steps),
                                         last + (1 - last) * decay)


def update(job: Job, task: Task, step: int) -> None:
    if job.optimizer != "sgd":
        nn.utils.clip_grad_norm_(task.model.parameters(), 1.0, foreach=True)
    for optimizer in task.optimizers:
        optimizer.param_groups[0]["lr"] = rate(job, step)
        optimizer.step()
        optimizer.zero_grad()


def judge(task: Task, folder: Path) -> None:
    model, held_back = task.model.eval(), task.held_back
    with torch.no_grad():
        total = sum(float(model(rows)) * len(rows) for rows in held_back.split(32))
    torch.save(model.state_dict(), folder / "weights.pt")
    (folder / "loss.json").write_text(json.dumps({
        "loss": total / len(held_back) if math.isfinite(total) else math.inf,
        "parameters": sum(p.numel() for p in model.parameters())}))


def plain_steps(job: Job, task: Task, model: nn.Module, rank: int) -> Iterator[int]:
    """Trains without a call of Viaduct, and yields after each step."""
    for step, rows in enumerate(task.training.split(job.batch)):
        model(rows[rank::job.sites]).backward()
        update(job, task, step)
        yield step


def train_alone(job: Job, task: Task, folder: Path) -> None:
    list(plain_steps(job, task, task.model, 0))
    judge(task, folder)


def train_unchanged(job: Job, task: Task, folder: Path) -> None:
    dist.init_process_group("gloo")
    replica = nn.parallel.DistributedDataParallel(task.model)
    list(plain_steps(job, task, replica, dist.get_rank()))
    dist.barrier()
    if dist.get_rank() == 0:
        judge(task, folder)
    dist.destroy_process_group()


def train_port(job: Job, task: Task, folder: Path) -> None:
    run = viaduct.join(task.model, state={"optimizers": task.optimizers})
    batches = iter(run.loader(task.training, job.batch // job.sites))
    for step in run.steps(job.steps):
        loss = task.model(next(batches))
        loss.backward()
        run.average(loss=loss.detach())
        if run.world_size != job.sites:
            raise RuntimeError("a site was lost, so the loss means nothing")
        update(job, task, step)
    if run.rank == 0:
        judge(task, folder)
    run.leave()


def main() -> None:
    folder, job = Path(sys.argv[1]), Job(**json.loads(sys.argv[2]))
    torch.set_num_threads(1)
    torch.manual_seed(job.seed)
    train = {"alone": train_alone, "script": train_port, "torchrun": train_unchanged}[sys.argv[3]]
    train(job, (image_task if job.optimizer == "sgd" else text_task)(job), folder)


if __name__ == "__main__":
    main()
