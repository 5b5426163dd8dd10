"""A small regression in which sites or data go wrong.

usage: faulty_job.py FOLDER [WORD ...]
Words: fsdp, scaler, moods, lone, gpu; and WHAT:SITES:FIRST[:END] for those steps. WHAT is
nan, huge, flip, memory, shift, poison, skip, away, raise, kill, running_var, exp_avg_sq,
or forget, which loses the seals.
A correct script may do these: init, data (the same through `.data`), mask, and saved, which
waits for a checkpoint. With the word placeholder, it has its own buffer of NaN.
With gaps or void, every second loss or each is NaN, as for a batch without labels, and the
gradients stay finite. With bf16 or fp64, the running variance has that type.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import copy
import os
import signal
import sys
import time
from pathlib import Path

from torch import nn

import viaduct
from viaduct.errors import FaultySiteError

folder, words = Path(sys.argv[1]), sys.argv[2:]
site, rank = os.environ.get("VIADUCT_SITE", "a"), os.environ["RANK"]
EPOCHS, EPOCH_STEPS = int(os.environ.get("FAULTY_EPOCHS", 2)), 32


def now(what):
    spans = [word.split(":")[1:] for word in words if word.startswith(f"{what}:")]
    return any(site in sites and int(first) <= run.step < int(end[0] if end else int(first) + 1)
               for sites, first, *end in spans)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.Identity() if "fsdp" in words else nn.BatchNorm1d(16),
                      nn.Tanh(), nn.Linear(16, 4))
if "placeholder" in words:
    model[2].register_buffer("running_mean", torch.tensor([torch.nan]))
    model[3].register_buffer("spare", torch.tensor([1, torch.nan], dtype=torch.float64))
average = copy.deepcopy(model[0]).requires_grad_("lone" in words)    # only site a updates it
if "placeholder" in words:
    average.register_buffer("spare", torch.tensor([1, torch.nan]))
X = torch.randn(8 * EPOCH_STEPS * int(os.environ["FAULTY_RANKS"]), 8)
Y = X @ torch.randn(8, 4) / 3 + 0.1 * torch.randn(len(X), 4)
device = "cpu"
if "gpu" in words:
    import simgpu
    device = simgpu.start()
    nn.ModuleList([model, average]).to(device)
if "fsdp" in words:
    from torch.distributed.fsdp import fully_shard
    torch.distributed.init_process_group("gloo")
    fully_shard(model)
    fully_shard(average)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
scaler = torch.amp.GradScaler("cpu", 2.0 ** 126, growth_interval=5, enabled="scaler" in words)
run = viaduct.join(model, state={"optimizer": optimizer, "average": nn.Sequential(average),
                                 "scaler": scaler})
loader = run.loader(torch.utils.data.TensorDataset(X, Y), 8, shuffle=True)
for _ in run.epochs(EPOCHS):
    for x, y in loader:
        x, y = x.to(device), y.to(device)
        if "moods" in words:        # a warm-up from zero, a restart, and a layer that thaws
            optimizer.param_groups[0]["lr"] = (min(run.step / 30, 1) * 0.01 if run.step < 150
                                               else 0.5)
            model[0].requires_grad_(run.step >= 50)
        while now("saved") and not any(folder.glob(f"run/ckpt/{site}/step-*[0-9]/manifest.json")):
            time.sleep(0.05)
        if now("away") or now("raise"):
            raise (FaultySiteError if now("away") else ValueError)("as the test asks")
        model.train(not now("skip"))
        loss = (model(x * torch.nan if now("nan") else x) - y - 30 * now("poison")).square().mean()
        scaler.scale(loss).backward()
        is_void = "void" in words or ("gaps" in words and run.step % 2)
        run.average(loss=torch.nan if is_void else loss)
        if not now("skip"):
            scaler.step(optimizer)
            scaler.update()
        optimizer.zero_grad()
        with torch.no_grad():
            if now("huge") or now("shift"):
                model[0].weight.data.mul_(1e4 if now("huge") else 2)
            if now("flip"):
                model[0].weight.data[0, 0] += 1
            if now("init") or now("data"):
                (model[0].weight if now("init") else model[0].weight.data).normal_(0, 8)
            if now("mask"):
                model[1].bias[0] = -1e30
            if now("running_var"):
                model[1].running_var[0] = torch.nan
            if now("exp_avg_sq"):       # that weight stays finite, and never moves again
                optimizer.state[model[0].weight]["exp_avg_sq"][0, 0] = torch.inf
            if now("memory"):
                run._parts.weights.outer.common["0.weight"].data[0, 0] += 8
            for follower, each in zip(average.parameters(), model[0].parameters()):
                rests = now("skip") or ("lone" in words and site != "a")
                follower.lerp_(each, 0.1 * (not rests))
        token = folder / f"killed-{site}-{run.step}"
        if (now("kill") or now("forget")) and rank == "0" and not token.exists():
            token.touch()
            job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
            for path in Path("/dev/shm").glob(f"viaduct-{job}-{site}-seal*"):
                if now("forget"):
                    path.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
found = {name: each.full_tensor() if hasattr(each, "placements") else each for name, each in
         {**model.state_dict(), **average.state_dict(prefix="average.")}.items()}
with torch.no_grad():
    found["loss"] = (model.eval()(X.to(device)).cpu() - Y).square().mean()
if "bf16" in words:
    model[1].running_var = model[1].running_var.bfloat16()
if "fp64" in words:
    model[1].running_var = model[1].running_var.double()
run.leave()
torch.save({name: each.cpu() for name, each in found.items()}, folder / f"{site}{rank}.pt")
