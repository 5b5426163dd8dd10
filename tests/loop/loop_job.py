"""A classifier with batch norm, dropout, a loss scale, clipping and validation, beside a GAN.

usage: loop_job.py FOLDER [--epochs N] [--ddp] [--oracle] [--faults SITE/RANK:PLACE:STEP[:WHAT],...]
Each rank writes its weights into FOLDER. With --oracle it is plain PyTorch for torchrun.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import argparse
import os
import signal
import time
from pathlib import Path

import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import viaduct

OVERFLOW_STEP = 3
parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--faults", default="")
for flag in ("--ddp", "--oracle", "--own-weights"):
    parser.add_argument(flag, action="store_true")
args = parser.parse_args()
me = f"{os.environ.get('VIADUCT_SITE')}/{os.environ.get('RANK')}"
my = {"step": 0, "seen": 0, "validation": []}


def fault(place):
    """Each happens once, whatever restarts."""
    for i, words in enumerate(each.split(":") for each in args.faults.split(",")):
        token = args.folder / f"fault-{i}"
        if words[:3] != [me, place, str(my["step"])] or token.exists():
            continue
        token.touch()
        what = words[3] if len(words) > 3 else "kill"
        if what == "raise":         # at each start, until the test makes the token
            token.unlink()
            raise OSError("the disk is on fire")
        if what == "drift":
            model[0].weight.data[0, 0] += 0.5
        if what == "hold":
            while not (args.folder / f"release-{i}").exists():
                time.sleep(0.02)
        if what == "forget":        # as a node that restarts
            job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
            for path in Path("/dev/shm").glob(f"viaduct-{job}-{me[0]}-seal*"):
                path.unlink()
        if what == "logout":        # as systemd's RemoveIPC
            job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
            for path in Path("/dev/shm").glob(f"viaduct-{job}*"):
                path.unlink(missing_ok=True)
        if what in ("kill", "forget"):
            os.kill(os.getpid(), signal.SIGKILL)


def inside_exchanges():
    """Places where a share is sent, and where its sum has come."""
    from viaduct.common.native.link import Link
    give, wait = Link.give, Link.wait

    def giving(*given):
        give(*given)
        fault(f"sent-{exchange}")

    def waiting(*given):
        version = wait(*given)
        fault(f"summed-{exchange}")
        return version

    Link.give, Link.wait = giving, waiting


torch.manual_seed(0)
X = torch.randn(156, 8)
Y = (X @ torch.randn(8, 3)).argmax(1)
data = TensorDataset(X[:96], Y[:96])
if args.own_weights:
    torch.manual_seed(ord(me[0]) - ord("a"))
model = nn.Sequential(nn.Linear(8, 16, bias=False), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2),
                      nn.Linear(16, 3))
critic = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
critic_optimizer = torch.optim.SGD(critic.parameters(), lr=0.05, momentum=0.9)
schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=4)
net, judge, exchange = model, critic, "join"
if args.ddp or args.oracle:
    dist.init_process_group("gloo")
    net, judge = DistributedDataParallel(model), DistributedDataParallel(critic)
if args.oracle:
    run, rank, world_size = None, dist.get_rank(), dist.get_world_size()
    sampler = DistributedSampler(data, seed=5)
    loader, epochs = DataLoader(data, 8, sampler=sampler), range(args.epochs)
else:
    inside_exchanges()
    run = viaduct.join(net, state={"critic": judge, "optimizers": [optimizer, critic_optimizer],
                                   "schedule": schedule, "scaler": scaler, "my": my})
    rank, world_size = run.rank, run.world_size
    loader, epochs = run.loader(data, 8, shuffle=True, seed=5), run.epochs(args.epochs)
torch.manual_seed(100 + rank)


def mean(value, name):
    global exchange
    exchange = name
    if run:
        return run.mean(value)
    dist.all_reduce(value)
    return value / world_size


def average(name, **options):
    global exchange
    exchange = name
    if run:
        run.average(**options)


scale = float(mean(X[rank::world_size].std(), "scale"))
fault("start")
for epoch in epochs:
    if not run:
        sampler.set_epoch(epoch)
    my["seen"] = 0
    fault("epoch")
    for x, y in loader:
        scores = net(x / scale)
        judged = judge(torch.cat([F.one_hot(y, 3).float(), scores.detach().softmax(1)]))
        (F.softplus(-judged[:len(y)]).mean() + F.softplus(judged[len(y):]).mean()).backward()
        fault("backward")
        average("critic", only=critic)
        critic_optimizer.step()
        fault("between")
        loss = F.cross_entropy(scores, y) + 0.1 * F.softplus(-judge(scores.softmax(1))).mean()
        overflows = my["step"] == OVERFLOW_STEP and rank == 1
        scaler.scale(loss * (float("inf") if overflows else 1)).backward()
        average("model", loss=loss.detach())
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        fault("update")
        scaler.update()
        optimizer.zero_grad()
        critic_optimizer.zero_grad()
        my["step"] += 1
        my["seen"] += len(y)
    net.eval()
    with torch.no_grad():
        own = F.cross_entropy(net(X[96:] / scale)[rank::world_size], Y[96:][rank::world_size])
    fault("validation")
    my["validation"].append(float(mean(own, "validation")))
    schedule.step(my["validation"][-1])
    net.train()
    fault("end")
exchange = "leave"
if run:
    run.leave()
torch.save({"weights": {**model.state_dict(), **critic.state_dict(prefix="critic.")}, "my": my,
            "scale": scaler.get_scale()}, args.folder / f"rank-{rank}.pt")
if not run:
    dist.destroy_process_group()
