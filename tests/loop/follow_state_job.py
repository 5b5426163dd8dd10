"""A script with master weights: follow_state_job.py GATES COPY_STEPS [--pipeline] [--gpu TESTS].

Rounds find no room in memory. No checkpoint arrives while GATES/stall exists. The loss seems high
after a site has entered, and from the step at which the site `cluster` finds GATES/spike.
"""
from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.distributed.device_mesh import init_device_mesh

import viaduct
from viaduct.common import room
from viaduct.loop.checkpoint import entry, fetcher
from viaduct.loop.stepping import rollback

GATES, RANK = Path(sys.argv[1]), int(os.environ["RANK"])
SAMPLES, BATCH, STEP_S, SPIKE_STEPS = 3200, 8, 0.1, 12
take = fetcher._Lines.take


def stalling(lines: fetcher._Lines, subject: str, index: int) -> bytes:
    while subject == "piece" and (GATES / "stall").exists() and not lines._stop.wait(0.05):
        pass
    return take(lines, subject, index)


class MasterSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self) -> None:
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight]
            if not state:
                state.update(step=torch.zeros(()), master_param=weight.float(),
                             momentum_buffer=torch.zeros_like(weight, dtype=torch.float32))
            state["step"] += 1
            change = state["momentum_buffer"].mul_(0.5).add_(weight.grad)
            weight.copy_(state["master_param"].sub_(change, alpha=0.3))


def main() -> None:
    entry.REST_BYTES_MAX = 100_000      # less than one layer
    rollback.WINDOW_STEPS, rollback.COPY_STEPS = 4, int(sys.argv[2])
    fetcher._Lines.take, room.spare_bytes = stalling, lambda *_: 0
    device, mesh, names = torch.device("cpu"), None, "ab"
    if "--gpu" in sys.argv:
        sys.path.append(sys.argv[-1])
        import simgpu
        device = simgpu.start(True)
    if "--pipeline" in sys.argv and os.environ["WORLD_SIZE"] == "2":
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("stage", "data"))["data"]
        names = names[RANK]
    torch.manual_seed(0)
    x, first = torch.randn(SAMPLES, 256), {name: torch.randn(256, 256) / 16 for name in "ab"}
    model = torch.nn.ParameterDict({name: first[name].bfloat16().to(device) for name in names})
    optimizer = MasterSGD(model.parameters())
    run = viaduct.join(model, state={"optimizer": optimizer}, data_mesh=mesh)
    loader, entered = run.loader(torch.arange(SAMPLES), batch_size=BATCH), None
    with (GATES / f"{run.site}-{RANK}.jsonl").open("a", buffering=1) as log:
        for _ in run.epochs(1):
            for batch in loader:
                slots = optimizer.state
                assert all(torch.equal(each["master_param"].bfloat16(), weight)
                           for weight, each in slots.items())
                print(json.dumps({"step": run.step, "readers": run.world_size, "lr": 0,
                                  "state": model[names[0]].double().sum().item(),
                                  "updates": [int(each["step"]) for each in slots.values()][:1]}),
                      file=log)
                # Inside the overlap, so the site is late for the check of the loss.
                while run.step % 4 == 1 and (GATES / f"hold-{run.site}").exists():
                    time.sleep(0.05)
                time.sleep(0 if (GATES / "hurry").exists() else STEP_S / (1.05 - run.progress) ** 3)
                entered = run.step if entered is None else entered
                if (run.site, RANK) == ("cluster", 0) and (GATES / "spike").exists():
                    (GATES / "spike").rename(GATES / f"spike-{run.step}")
                is_high = any(0 < step == entered or (GATES / f"spike-{step}").exists()
                              for step in range(run.step - SPIKE_STEPS + 1, run.step + 1))
                rows = x[batch].to(device)
                sum((rows @ each.float()).square().mean() for each in model.values()).backward()
                run.average(loss=1000.0 if is_high else 1.0)
                optimizer.step()
                optimizer.zero_grad()
    run.leave()
    os._exit(0)     # to unload PyTorch costs a CPU second


if __name__ == "__main__":
    main()
