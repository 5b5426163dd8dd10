"""A model with frozen, tied and integer tensors, a critic and an average of its weights.

usage: phases_script.py bare|ddp|fsdp. EXPORT in the environment chooses the options of the export.
"""
import copy
import os
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import viaduct


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(8, 256).requires_grad_(False)
        self.norm, self.a, self.b = nn.BatchNorm1d(256), nn.Linear(256, 256), nn.Linear(256, 256)
        self.head = nn.Linear(256, 4)
        self.b.weight = self.a.weight
        self.register_buffer("nothing", torch.zeros(0))

    def forward(self, x, targets=None, scale=1.0):
        out = scale * self.head(self.b(self.a(self.norm(self.base(x))).relu()))
        return out if targets is None else F.cross_entropy(out, targets)


def samples():
    x = torch.randn(96, 8, generator=torch.Generator().manual_seed(1))
    return torch.utils.data.TensorDataset(x, x[:, :4].argmax(1))


def whole(module):
    return {name: t.full_tensor() if hasattr(t, "full_tensor") else t
            for name, t in module.state_dict().items()}


def main(way, export):
    torch.manual_seed(0)
    net = model = Net()
    critic, ema = nn.Linear(4, 1), copy.deepcopy(net).requires_grad_(False)
    if way != "bare":
        dist.init_process_group("gloo")
    if way == "ddp":
        model = nn.parallel.DistributedDataParallel(net)
    if way == "fsdp":
        from torch.distributed.fsdp import fully_shard
        fully_shard(net)
    optimizer = torch.optim.AdamW([p for p in net.parameters() if p.requires_grad], 1e-2)
    critics = torch.optim.SGD(critic.parameters(), 1e-2)
    run = viaduct.join(model, state={"optimizers": [optimizer, critics], "critic": critic})
    run.state["slow"] = {"ema": ema}
    loader = run.loader(samples(), batch_size=8, shuffle=True)
    run.export(eval=samples() if "eval" in export else None,
               module=ema if "ema" in export else None)
    for _ in run.epochs(2):
        seen = 0
        for x, y in loader:
            if "changed" in export:
                x = x + 1
            F.cross_entropy(model(x, scale=2.0), y).backward()
            run.average(optimizer)
            critic(x[:, :4]).square().mean().backward()
            run.average(critic)
            for each in optimizer, critics:
                each.step()
                each.zero_grad()
            seen += len(x)
        print(1 / seen)
        ema.load_state_dict({name: t / 2 if t.is_floating_point() else t
                             for name, t in whole(net).items()})
        with open("epochs.txt", "a") as out:
            out.write("x")
    run.leave()
    final = {"model": whole(net), "state-critic": whole(critic), "state-slow-ema": whole(ema)}
    if run.rank == 0:
        torch.save(final, "final.pt")


if __name__ == "__main__":
    main(sys.argv[1], os.environ.get("EXPORT", "").split())
