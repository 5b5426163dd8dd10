"""Trains on the sources "patients" and "web", of which each site has only its own files.

Usage: residency_job.py FOLDER STEPS [WORD...]. FOLDER/gates steers the ranks. `seen` has one
weight for each sample, which stays 0 until that sample is trained on.
"""
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import viaduct

ROWS, BATCH = 400, 4


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.linspace(-1, 1, 32))
        self.seen = torch.nn.Parameter(torch.zeros(2 * ROWS))

    def forward(self, codes, numbers):
        """The loss of each sample."""
        return ((codes / 128 - 0.5) @ self.w - numbers % 3).square() + self.seen[numbers]


def sample(number, text):
    return {"codes": torch.tensor(list(text.encode())), "numbers": number, "text": text}


def hold(gates, step, site):
    if (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{site}").write_text(str(os.getpid()))
    while (gates / f"hold-{step}").exists():
        time.sleep(0.02)


def hold_export(gates):
    """Before its process ends, when it has done all its work."""
    def end(code, really=os._exit):
        hold(gates, "written", "export")
        really(code)

    if os.environ.get("VIADUCT_PHASE") == "export":
        os._exit = end


def main(folder, steps, words):
    def read(name, _seed=None):
        rows = json.loads((folder / f"{run.site}-data/{name}.json").read_text())
        return [sample(*row) for row in rows]

    def once(word):
        path = gates / f"{word}-{step}-{run.site}"
        return path.exists() and not path.unlink()

    def metric(losses, _batch):
        hold(gates, "judging", "export")
        return -losses

    hold_export(folder / "gates")
    dist.init_process_group("gloo")
    gates, model, kept = folder / "gates", Model(), {"last": None}
    wrapped = torch.nn.parallel.DistributedDataParallel(model) if "ddp" in words else model
    mesh = init_device_mesh("cpu", (1, dist.get_world_size()), mesh_dim_names=("dp", "tp"))[
        "dp"] if "mesh" in words else None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    run = viaduct.join(wrapped, state={"optimizer": optimizer, "kept": kept}, data_mesh=mesh)
    openers = {"patients": lambda: read("patients"), "web": lambda: read("web")}
    if "stream" in words:
        openers["patients"] = lambda: viaduct.Shards(["patients"], read)
    if "loader" in words:
        batches = iter(run.loader(range(100), BATCH))
    elif "ignores" not in words:
        batches = iter(run.sources(openers, BATCH, num_workers=int("worker" in words)))
    if "eval" in words:
        run.export(eval=read("patients") if run.may_read("patients") else [
            sample(i, f"{i:32}") for i in range(16)], metric=metric)
    for step in run.steps(steps):
        batch = sample(0, 32 * " ") if "unused" in words else next(batches)
        hold(gates, step, run.site)
        if once("raise"):
            raise OSError(f"cannot parse {batch['text']}")
        if once("exit"):
            print(f"ValueError: {batch['text']}", flush=True)
            os._exit(1)
        if once("keep"):
            kept["last"] = batch["text"][0]
        if once("log"):
            run.log(**{batch["text"][0]: 1})
        if once("gather"):
            run.gather(batch["text"])
        loss, parts = 0, [batch, next(batches)] if "accumulates" in words else [batch]
        for part in parts:
            losses = wrapped(part["codes"], part["numbers"])
            of_part = (losses.sum() if "count" in words else losses.mean()) / len(parts)
            of_part.backward()
            loss += of_part.item()
        run.average(loss=loss, count=BATCH if "count" in words else None)
        optimizer.step()
        optimizer.zero_grad()
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), gates / f"end-{run.rank}")
    run.leave()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
