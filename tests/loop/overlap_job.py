"""A small classifier, for runs with `overlap` or top-k. overlap_runs.py has its reference.

usage: overlap_job.py FOLDER [--faults SITE/RANK:PLACE:STEP[:WHAT],...] [--means STEP,...] ...
Each rank writes what it has seen, and its last weights, into FOLDER.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import argparse
import os
import signal
import time
from pathlib import Path

import torch.nn.functional as F
from torch import nn

BATCH, SAMPLES, EPOCHS, LR = 4, 180, 2, 0.02


class Net(nn.Module):
    """The frozen table makes chunks so large that each trained tensor is one group of top-k.

    `wide` fills a group. Some words of its code are then NaN as fp32, and servers must keep them.
    """

    def __init__(self):
        super().__init__()
        self.first, self.tied, self.head = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 3)
        self.tied.weight = self.first.weight
        self.wide = nn.Parameter(torch.randn(8, 512))
        self.table = nn.Parameter(torch.randn(512, 512), requires_grad=False)
        self.register_buffer("newest", torch.zeros(8))

    def forward(self, x):
        if torch.is_grad_enabled():
            self.newest.copy_(x[0])
        x = self.tied(self.first(x).tanh()) + (x.unsqueeze(2) * self.wide * self.table[0]).mean(2)
        return self.head(x)


def problem():
    torch.manual_seed(0)
    x = torch.randn(SAMPLES, 8)
    y = (x @ torch.randn(8, 3)).argmax(1)
    return x, y, Net()


class Faults:
    """Each happens once, whatever restarts."""

    def __init__(self, folder, text):
        self.folder, self.listed, self.step = folder, text.split(","), -1
        self.me = f"{os.environ['VIADUCT_SITE']}/{os.environ['RANK']}"

    def at(self, place):
        for i, words in enumerate(each.split(":") for each in self.listed):
            token = self.folder / f"fault-{i}"
            if words[:3] != [self.me, place, str(self.step)] or token.exists():
                continue
            token.touch()
            what = words[3] if len(words) > 3 else "kill"
            if what == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            while what.startswith("until-") and not (self.folder / what[6:]).exists():
                time.sleep(0.02)

    def inside_exchanges(self):
        from viaduct.common.native.link import Link
        from viaduct.loop.sync.overlap import Overlap
        Link.give = self.after(Link.give, "sent")
        Overlap._apply = self.after(Overlap._apply, "merged")

    def after(self, call, place):
        def then_fault(*given, **more):
            call(*given, **more)
            self.at(place)
        return then_fault


def main():
    import viaduct
    from viaduct.common.local_steps import late_outer
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("--faults", default="")
    parser.add_argument("--means", default="", help="steps that call run.mean before backward")
    parser.add_argument("--load-at", type=int, help="breaks there, and loads the first weights")
    parser.add_argument("--long-run", type=int, default=late_outer.LONG_RUN_STEPS)
    parser.add_argument("--fsdp", action="store_true")
    args = parser.parse_args()
    late_outer.LONG_RUN_STEPS = args.long_run
    faults = Faults(args.folder, args.faults)
    faults.inside_exchanges()
    x, y, model = problem()
    first = {name: value.clone() for name, value in model.state_dict().items()}
    if args.fsdp:
        from torch.distributed.fsdp import fully_shard
        torch.distributed.init_process_group("gloo")
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
    seen = {"means": [], "evaluations": []}
    run = viaduct.join(model, state={"optimizer": optimizer, "seen": seen})
    loader = run.loader(torch.utils.data.TensorDataset(x, y), BATCH)
    for _ in run.epochs(EPOCHS):
        for inputs, labels in loader:
            if run.step == args.load_at:
                break
            faults.step = run.step
            loss = F.cross_entropy(model(inputs), labels)
            if str(run.step) in args.means.split(","):
                with torch.inference_mode():
                    seen["means"].append(run.mean(loss.item()))
            loss.backward()
            faults.at("backward")
            run.average(loss=loss.detach())
            optimizer.step()
            optimizer.zero_grad()
        if run.step == args.load_at:
            model.load_state_dict(first)
            break
        with torch.no_grad():
            seen["evaluations"].append(run.gather(F.cross_entropy(model(x), y).item()))
        faults.at("evaluated")
    if args.fsdp:
        model.reshard()
    run.leave()
    weights = [p.full_tensor() if args.fsdp else p for p in model.parameters()]
    torch.save({"weights": [p.detach() for p in weights], "buffer": model.newest, **seen},
               args.folder / f"rank-{run.rank}.pt")


if __name__ == "__main__":
    main()
