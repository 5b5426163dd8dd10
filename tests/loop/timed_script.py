"""A script whose parts take given times, on a clock that stands still otherwise."""
import types

import torch

import viaduct
from viaduct.common import timing

now_s = 0.0
timing.time = types.SimpleNamespace(monotonic=lambda: now_s)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = viaduct.join(model, state={"optimizer": optimizer})
late_s = 20 * (run.site == "b")
for _ in run.steps(100):
    loss = model(torch.randn(8, 4) + run.rank).square().mean()
    loss.backward()
    with timing.part("link"):
        now_s += 50 - late_s
        for name, seconds in ((None, 40 + late_s), ("sums", 6), ("seals", 4)):
            with timing.part(name):
                now_s += seconds
    run.average(loss=loss)
    optimizer.step()
    optimizer.zero_grad()
run.leave()
