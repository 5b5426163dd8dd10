"""Reads its data by itself: reads_job.py GATES. hub_job.py explains the gates.

It reads data/first.txt before it joins, and data/late.txt in a child process in step 4.
"""
import os
import subprocess
import sys
import time
from pathlib import Path

import torch

import viaduct

gates, first = Path(sys.argv[1]), float(Path("data/first.txt").read_text())
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
Path("made.txt").write_text(run.site)
assert Path("made.txt").read_text() == run.site
for step in run.steps(6):
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{run.site}").write_text(str(os.getpid()))
        time.sleep(0.05)
    if step == 4:
        subprocess.run(["cat", "data/late.txt"], check=True, stdout=subprocess.DEVNULL)
    model(torch.tensor([first + run.rank])).backward()
    run.average()
    model.zero_grad()
run.leave()
os._exit(0)
