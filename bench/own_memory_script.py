"""The script that own_memory.py measures. Each rank writes its most memory and its step time.

usage: own_memory_script.py viaduct|plain bare|fsdp|frozen MILLIONS STEPS
"""
import json
import os
import re
import statistics
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 1024


def main(kind: str, way: str, millions: int, steps: int) -> None:
    if kind == "viaduct":
        import viaduct
    who = f"{kind}-{os.environ.get('VIADUCT_SITE', 'a')}-{os.environ['RANK']}"
    Path(f"{who}.pid").write_text(str(os.getpid()))
    torch.manual_seed(0)
    layers = [nn.Linear(WIDTH, WIDTH) for _ in range(millions)]
    model = nn.Sequential(*layers)
    for layer in layers[:-4] if way == "frozen" else ():
        layer.requires_grad_(False)
    if way == "fsdp":
        from torch.distributed.fsdp import fully_shard
        dist.init_process_group("gloo")
        for module in (*layers, model):
            fully_shard(module)
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-4)
    data = torch.randn(1024, WIDTH)
    loader: Iterable[torch.Tensor]
    if kind == "viaduct":
        run = viaduct.join(model, state={"optimizer": optimizer})
        loader, loop = run.loader(data, batch_size=8), run.steps(steps)
    else:
        loader = torch.utils.data.DataLoader(cast(Any, data), batch_size=8)
        loop = iter(range(steps))
    ends, batches = [], None
    for _ in loop:
        batches = batches or iter(loader)
        model(next(batches)).square().mean().backward()
        if kind == "viaduct":
            run.average()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.perf_counter())
    if kind == "viaduct":
        run.leave()

    def size_bytes(tensors: list[torch.Tensor]) -> int:
        return sum((t.to_local() if hasattr(t, "to_local") else t).nbytes for t in tensors)

    moments = [t for state in optimizer.state.values() for t in state.values()]
    kb = dict(re.findall(r"(VmHWM|RssFile):\s*(\d+)", Path("/proc/self/status").read_text()))
    Path(f"{who}.json").write_text(json.dumps({
        "peak_bytes": 1024 * (int(kb["VmHWM"]) - int(kb["RssFile"])),
        "parameter_bytes": size_bytes([*model.parameters()]),
        "state_bytes": size_bytes([*model.parameters(), *moments]),
        "step_s": statistics.median(b - a for a, b in zip(ends, ends[1:]))}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
