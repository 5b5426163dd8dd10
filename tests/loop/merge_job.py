"""Small models whose weights also live elsewhere. Each rank has its own seed.

usage: merge_job.py FOLDER [WORD ...]
Words: fsdp; gpu, for site a; rewind; few; hidden, clamp and nan, which spoil merges;
kill:STEP and forget:STEP, for site b.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import copy
import os
import signal
import sys
from pathlib import Path

from torch import nn

import viaduct
from viaduct.loop.sync.equality import by_notes
from viaduct.loop.sync.merges import companion_merge

folder, words = Path(sys.argv[1]), sys.argv[2:]
me = f"{os.environ['VIADUCT_SITE']}{os.environ['RANK']}"
by_notes.PIECE_BYTES = 30_000
if "clamp" in words:
    companion_merge.TOLD_ELEMENTS = 0
LR, DECAY = 0.05, 0.1
device = "cpu"
if "gpu" in words and me[0] == "a":
    import simgpu
    device = simgpu.start()


class Keeping(torch.optim.Optimizer):
    """SGD on master weights, or with the slow weights of Lookahead."""

    def __init__(self, layer, period):
        super().__init__(layer.parameters(), {"period": period, "steps": 0})
        for each in layer.parameters():
            self.state[each]["own"] = each.detach().to(torch.float32, copy=True)

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        group["steps"] += 1
        for each in group["params"]:
            own = self.state[each]["own"]
            if not group["period"]:
                each.copy_(own.sub_(each.grad, alpha=LR))
                continue
            each.sub_(each.grad, alpha=LR)
            if group["steps"] % group["period"] == 0:
                each.copy_(own.lerp_(each, 0.5))


class Shadow:
    def __init__(self, layer):
        self.values = [each.detach().clone() for each in layer.parameters()]

    def state_dict(self):
        return {"values": [each.clone() for each in self.values]}

    def load_state_dict(self, state):
        self.values = list(state["values"])


def plain(tensor):
    whole = tensor.full_tensor() if hasattr(tensor, "placements") else tensor
    return whole.detach().to("cpu", copy=True)


def tensors():
    return {name: plain(each) for name, each in (
        *model.named_parameters(), *model.named_buffers(), *average.named_parameters("average"),
        *outside.named_parameters("outside"), *enumerate(shadow.values),
        ("slow", optimizers[2].state[model.ahead.weight]["own"]))}


def fault(what):
    token = folder / f"{what}:{run.step}"
    if me == "b0" and token.name in words and not token.exists():
        token.touch()
        job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
        for path in Path("/dev/shm").glob(f"viaduct-{job}-b-seal*") if what == "forget" else ():
            path.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
X = torch.randn(120, 16)
data = torch.utils.data.TensorDataset(X, (X @ torch.randn(16, 12)).tanh())
torch.manual_seed(int(me, 16))
first = nn.Linear(16, 12).bfloat16().float()
model = nn.ModuleDict({name: copy.deepcopy(first) for name in ("plain", "ahead", "inner", "outer")})
model.inner.bfloat16()
model.outer.bfloat16()
average, outside = copy.deepcopy(first).requires_grad_(False), copy.deepcopy(first)
model.codebook = nn.Parameter(torch.randn(3, 16), requires_grad=False)
model.order = nn.Parameter(torch.randperm(16), requires_grad=False)
model.exact = nn.Parameter(torch.randn((), dtype=torch.float64), requires_grad=False)
if "fsdp" in words:
    from torch.distributed.fsdp import fully_shard
    torch.distributed.init_process_group("gloo")
    for layer in (*model.values(), average, outside):
        fully_shard(layer)
    average.register_buffer("uneven", torch.randn(2))
    torch.manual_seed(ord(me[0]))
model.register_buffer("table", torch.randn(200, 100).t(), persistent=False)
model.register_buffer("flags", torch.rand(70) < 0.5)
nn.ModuleList([model, average, outside]).to(device)
optimizers = [torch.optim.SGD(model.plain.parameters(), LR), Keeping(model.inner, 0),
              Keeping(model.ahead, 3), torch.optim.SGD(outside.parameters(), LR)]
shadow, made = Shadow(model.plain), plain(model.table)
my = {"counts": torch.zeros(12), "mask": torch.ones(12, 16)}
# Averages that only the first rank of the run updates, and that of each site.
few = [copy.deepcopy(first) for _ in range(2 * ("few" in words))]
run = viaduct.join(model, state={"optimizers": optimizers, "average": average, "outside": outside,
                                 "few": few})
run.state.update(shadow=shadow, my=my, rebound=None, rewound=model.ahead.weight.detach().clone())
seen = {"made": made, "joined": {name: each for name, each in tensors().items()
                                 if isinstance(name, str)}}
# Flat, the oracle gets no notice.
unmerged, hidden = plain(model.plain.weight).flatten(), plain(model.plain.weight)
loader = run.loader(data, 4)
for _ in run.epochs(2):
    for x, y in loader:
        x, y = x.to(device), y.to(device)
        sum((each(x.to(each.bias.dtype)) - y).square().mean() for each in model.values()).backward()
        run.average()
        fault("kill")
        fault("forget")
        masters = list(zip(outside.parameters(), model.outer.parameters()))
        for master, each in masters:
            master.grad = each.grad.float()
        for optimizer in optimizers:
            optimizer.step()
        with torch.no_grad():
            for master, each in masters:
                each.copy_(master)
            weight = model.plain.weight
            if "hidden" in words:
                model.inner.weight.copy_(hidden.sub_(model.inner.weight.grad, alpha=LR))
            if "clamp" in words:
                weight.data.clamp_(-0.1, 0.1)
                my["mask"] = (weight.abs() > 0.099).float()
            if "rewind" in words and run.step == 7:     # the last of a round
                model.ahead.weight.copy_(run.state["rewound"])
            if "nan" in words and me == "b0" and run.step == 22:
                model.ahead.bias[0] = torch.nan
            for each, *averages in zip(model.plain.parameters(), average.parameters(),
                                        shadow.values):
                for follower in averages:
                    follower.lerp_(each, DECAY)
            for layer, updates in zip(few, (me == "a0", me[1] == "0")):
                layer.weight.lerp_(weight, DECAY * updates)
            unmerged.lerp_(plain(weight).flatten(), DECAY)
            model.codebook.lerp_(x[:3], DECAY)
            my["counts"] += y.sum(0).cpu()
        with torch.inference_mode():
            run.state["rebound"] = None if "fsdp" in words else average.weight * 1
        model.zero_grad()
        outside.zero_grad()
seen.update(looped=tensors(), on_cpu=model.table.is_cpu, rewound=plain(run.state["rewound"]))
if "fsdp" not in words:
    torch.testing.assert_close(run.state["rebound"], average.weight)
run.leave()
seen["few"] = [plain(layer.weight) for layer in few]
torch.save({**seen, "left": tensors(), "unmerged": unmerged.view(12, 16), "my": my},
           folder / f"{me}.pt")
