"""A DDP program that would train for weeks. Each word of its arguments adds a habit or a fault."""
import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("words", nargs="*")
parser.add_argument("--out", type=Path, default="out")
parser.add_argument("--every", type=int, default=5)
parser.add_argument("--steps", type=int, default=10**9)
parser.add_argument("--resume")
args = parser.parse_args()
dist.init_process_group("gloo")
rank, first = dist.get_rank(), 0
if "unseeded" not in args.words:
    torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 1))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = None if "by-hand" in args.words else torch.optim.AdamW(net.parameters(), 0.01)
if args.resume:
    state = torch.load(args.resume)
    net.load_state_dict(state["net"])
    first = state["step"]
    if optimizer and "forgets" not in args.words:
        optimizer.load_state_dict(state["optimizer"])
else:
    assert not list(args.out.glob("*.pt")), "it would overwrite an earlier training"
if rank == 0:
    Path(os.environ.get("SCALE_FILE", "scale.txt")).write_text("2")
dist.barrier()
scale = 2 if "looks-outside" in args.words and Path("scale.txt").exists() else 1
if "reads-outside" in args.words:
    scale = int(Path("scale.txt").read_text())
for step in range(first + 1, args.steps + 1):
    x = torch.randn(16, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    net.zero_grad()
    if "sums" in args.words:
        dist.all_reduce(spread := x.std())
        x = x / spread if "feeds" in args.words else x
    (model(x) - scale * x.sum(1, keepdim=True)).square().mean().backward()
    if optimizer:
        optimizer.step()
    else:
        for each in net.parameters():
            each.data -= 0.01 * each.grad
    if step == 2 and rank == 0 and "exports" in args.words:
        args.out.mkdir(exist_ok=True)
        (args.out / "model.safetensors").write_bytes(b"weights")
    if step % args.every == 0 and rank == 0:
        args.out.mkdir(parents=True, exist_ok=True)
        torch.save({"net": net.state_dict(), "step": step,
                    "optimizer": optimizer and optimizer.state_dict()}, args.out / f"{step}.pt")
dist.destroy_process_group()
