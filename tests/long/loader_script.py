"""With loader processes: loader_script.py FLAG. It is slow while FLAG exists."""
import os
import sys
import time

import torch

import viaduct

model = torch.nn.ParameterDict({"w": torch.nn.Parameter(torch.zeros(1))})
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
data = torch.arange(4000.0)
run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(data, batch_size=4, num_workers=2)
for _ in run.epochs(1):
    for x in loader:
        (model["w"] - x).square().mean().backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
        if os.path.exists(sys.argv[1]):
            time.sleep(0.25)
run.leave()
