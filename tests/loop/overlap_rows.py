"""Marks in its weights which site has trained on a row, and when. usage: FOLDER KIND FAULT:STEP

In that step site b `forgets` its seals and dies, `leaves` for good, or `holds` until a stop.
It also has the gates of hub_job.py.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import signal
import sys
import time
from pathlib import Path

import viaduct

ROWS, BATCH = 120, 2
folder, kind, (fault, fault_step) = Path(sys.argv[1]), sys.argv[2], sys.argv[3].split(":")
token = folder / "fault"
while fault == "leaves" and token.exists():
    signal.pause()
model = torch.nn.Embedding.from_pretrained(torch.zeros(ROWS, 2 * ROWS), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1, maximize=True)
run = viaduct.join(model, state={"optimizer": optimizer})
shards = viaduct.Shards([range(50), range(50, 70), range(70, ROWS)], lambda rows, seed: list(rows))
loader = run.loader(shards if kind == "shards" else range(ROWS), BATCH, True)
for _ in run.epochs(1):
    for rows in loader:
        while (folder / f"hold-{run.step}").exists():
            (folder / f"at-{run.step}-{run.site}").write_text(str(os.getpid()))
            time.sleep(0.05)
        if run.site == "b" and run.step == int(fault_step) and not token.exists():
            token.touch()
            while fault == "holds":
                signal.pause()
            job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
            for path in Path("/dev/shm").glob(f"viaduct-{job}-b-seal*"):
                path.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        model(rows)[:, 2 * run.step + (run.site == "b")].sum().backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
run.leave()
torch.save(model.weight.detach(), folder / f"{run.site}.pt")
