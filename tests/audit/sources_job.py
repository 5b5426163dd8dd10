"""Reads two sources, and has a port of its own: sources_job.py GATES. Holds as hub_job.py does."""
import socket
import sys
import time
from pathlib import Path

import torch

import viaduct

gates = Path(sys.argv[1])
server = socket.socket()
server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")     # it only looks public
server.bind(("", 0))
server.listen()
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
batches = iter(run.sources(dict.fromkeys(("patients", "web"), lambda: torch.ones(100, 1)),
                           batch_size=4))
for step in run.steps(4):
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{run.site}").write_text(str(server.getsockname()[1]))
        time.sleep(0.05)
    model(next(batches)).sum().backward()
    run.average()
run.leave()
