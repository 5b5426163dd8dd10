"""Prints personal data in each way: leaky_job.py GATES. It holds before step 2 as long as
GATES/hold-2 exists. Then it dies once if GATES/die-SITE exists, and fails with GATES/fail-SITE."""
import os
import subprocess
import sys
import time
from pathlib import Path

import torch

import viaduct

MAIL = "patient4711@example.org"
gates = Path(sys.argv[1])
for letter in f"in pieces {MAIL}\n":
    os.write(1, letter.encode())
    time.sleep(0.002)
subprocess.run(["echo", "of a child", MAIL], stdout=sys.stderr, check=True)
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
batches = iter(run.loader(torch.ones(100, 1), batch_size=2))
for step in run.steps(4):
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{run.site}").write_text(str(os.getpid()))
        time.sleep(0.05)
    print("step", step, MAIL, flush=True)
    if step == 2 and (gates / f"die-{run.site}").exists():
        (gates / f"die-{run.site}").unlink()
        os.write(2, f"last words {MAIL}".encode())
        os._exit(7)
    if step == 3 and (gates / f"fail-{run.site}").exists():
        raise ValueError("bad rows " + f"{MAIL} " * 200)
    model(next(batches)).sum().backward()
    run.average()
    run.log(**{f"{'x' * 60} too long {MAIL}": 1.0})      # a notice quotes it
run.leave()
