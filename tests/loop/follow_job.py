"""A script for runs with a quorum: follow_job.py GATES [--fsdp] [--average] [--no-relay].

Each step adds a line to GATES/SITE-RANK.jsonl. A site stands still while GATES/hold-SITE exists.
With GATES/evaluate-STEP, cloud evaluates for a long time after that step.
With GATES/fault-STEP, cluster computes NaN in that step, and cloud is late.
Steps are slow until GATES/hurry exists, so that the data last for all that a test does.
$FOLLOW_SAMPLES is their number.
"""
from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import torch

import viaduct
from viaduct.common.tensors.local_shards import local
from viaduct.loop.checkpoint import entry, fetcher
from viaduct.loop.state import frozen

SAMPLES, BATCH, STEP_S, LATE_S = int(os.environ.get("FOLLOW_SAMPLES", "3200")), 8, 0.2, 15


def main() -> None:
    gates = Path(sys.argv[1])
    entry.REST_BYTES_MAX = 200_000      # less than the first layer
    frozen.SEAL_ALL_BYTES = 0
    if "--no-relay" in sys.argv:
        fetcher.Donor._send = lambda *_: None
    torch.manual_seed(0)
    x = torch.randn(SAMPLES, 256)
    model = torch.nn.Sequential(torch.nn.Linear(256, 256), torch.nn.BatchNorm1d(256),
                                torch.nn.Linear(256, 1024).requires_grad_(False))
    if "--fsdp" in sys.argv:
        from torch.distributed.fsdp import fully_shard
        torch.distributed.init_process_group("gloo")
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    average = torch.zeros(256, 256) if "--average" in sys.argv else None
    run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule, "ema": average})
    loader = run.loader(torch.arange(SAMPLES), batch_size=BATCH)
    with (gates / f"{run.site}-{os.environ['RANK']}.jsonl").open("a", buffering=1) as log:
        for _ in run.epochs(1):
            for batch in loader:
                print(json.dumps({"step": run.step, "readers": run.world_size, "pid": os.getpid(),
                                  "lr": schedule.get_last_lr()[0], "samples": batch.tolist(),
                                  "state": [local(each).double().sum().item()
                                            for each in model.state_dict().values()],
                                  "updates": [int(each["step"])
                                              for each in optimizer.state.values()]}), file=log)
                while (gates / f"hold-{run.site}").exists():
                    time.sleep(0.05)
                time.sleep(0 if (gates / "hurry").exists() else
                           STEP_S / (1.05 - run.progress) ** 2)
                loss = (model(x[batch])[:, :256] - x[batch]).square().mean()
                if (gates / f"fault-{run.step}").exists():
                    time.sleep(LATE_S * (run.site == "cloud"))
                    loss = loss * (torch.nan if run.site == "cluster" else 1)
                loss.backward()
                run.average(loss=loss)
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
                if run.site == "cloud" and (gates / f"evaluate-{run.step}").exists():
                    model.eval()
                    time.sleep(LATE_S)
                    model.train()
                if average is not None:
                    average.lerp_(model[0].weight.detach(), 0.1)
    run.leave()
    os._exit(0)     # to unload PyTorch costs a CPU second


if __name__ == "__main__":
    main()
