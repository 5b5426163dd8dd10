"""The program of features.py that runs by itself. Its first argument names one of its jobs.

It is also the export.script of `model`.
"""
from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

WIDTH, STEP_S, SAVE_STEPS = 601, 0.02, 5


def layers(count: int) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(count)))


def export() -> dict[str, Any]:
    samples = torch.utils.data.TensorDataset(torch.randn(64, WIDTH), torch.arange(64))
    return {"model": layers(int(os.environ["BENCH_LAYERS"])), "eval": samples}


def model() -> None:
    """Saves a model with AdamW's state."""
    net = export()["model"]
    optimizer = torch.optim.AdamW(net.parameters())
    net(torch.ones(WIDTH)).sum().backward()
    optimizer.step()
    os.makedirs("out", exist_ok=True)
    torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, "out/last.pt")


def convert(kind: str) -> None:
    """Exports that save by hand."""
    weights = torch.load("out/last.pt", mmap=True)["model"]
    if kind == "safetensors":
        from safetensors.torch import save_file
        save_file(weights, "model.safetensors")
        return
    (net := export()["model"]).load_state_dict(weights)
    torch.onnx.export(net.eval(), (torch.ones(2, WIDTH),), "model.onnx",
                      dynamic_shapes=({0: "batch"},))


def long(steps: str) -> None:
    """Prints a line in each step, and logs a value in each tenth."""
    from torch.utils.tensorboard import SummaryWriter
    weight, writer = nn.Parameter(torch.ones(1)), SummaryWriter("board", max_queue=1000)
    optimizer = torch.optim.SGD([weight], 1e-5)
    for step in range(int(steps)):
        (loss := weight.square()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 0:
            writer.add_scalar("loss", loss.item(), step)
        print(f"step {step}: loss {loss.item():.6f}, learning rate 1e-05, 1234.5 samples/s")
    writer.close()


def endless(witness: str, base_bytes: str) -> None:
    """Saves a frozen base once and the rest often, and notes the first step of each start."""
    dist.init_process_group("gloo")
    net = nn.parallel.DistributedDataParallel(layers(1))
    optimizer, is_first = torch.optim.SGD(net.parameters(), 1e-3), dist.get_rank() == 0
    if Path("out/last.pt").exists():
        torch.load("out/base.pt")
        net.load_state_dict(torch.load("out/last.pt"))
    elif is_first:
        os.makedirs("out", exist_ok=True)
        torch.save(torch.rand(int(base_bytes) // 4), "out/base.pt")
    for step in range(1, sys.maxsize):
        net(torch.ones(WIDTH)).sum().backward()
        optimizer.step()
        if is_first and step == 1:
            with open(witness, "a") as file:
                print(json.dumps({"at_s": time.monotonic()}), file=file)
        if is_first and step % SAVE_STEPS == 0:
            torch.save(net.state_dict(), "out/last.tmp")
            os.replace("out/last.tmp", "out/last.pt")
        time.sleep(STEP_S)


if __name__ == "__main__":
    torch.set_num_threads(1)
    globals()[sys.argv[1]](*sys.argv[2:])
