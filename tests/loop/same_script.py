"""A script for test_same.py. Arguments: rate, samples, then any words that the code asks for."""
import os
import sys

import torch

import viaduct
from viaduct.consistency import facts

rate, samples, words = float(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
at_b = os.environ["VIADUCT_SITE"] == "b"
x = torch.linspace(0, 1, samples)[:, None]
data = torch.utils.data.TensorDataset(x.flip(0) if at_b and "reversed" in words else x)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=rate)
if at_b and "older" in words:
    torch.__version__ = type(torch.__version__)("2.4.99")
if "idle" in words:
    torch.manual_seed(12345)
    facts.script_files = lambda: {"helper.py": str(at_b)}


class Sampler(torch.utils.data.DistributedSampler):
    def state_dict(self):
        return {}

    def load_state_dict(self, _):
        pass


def learn(batch):
    (model(batch) - 1).square().mean().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
    run.log(**{"acc@1": 0.5})


run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(data, batch_size=4)
if "idle" in words:
    run.loader(data, batch_size=4, lookahead=5)
    run.loader(torch.utils.data.ChainDataset([]), num_workers=2)
if "own" in words:
    rows = x[:samples - at_b]
    run.state["sampler"] = sampler = Sampler(rows, run.world_size, run.rank)
    loader = run.batches(torch.utils.data.DataLoader(
        torch.utils.data.TensorDataset(rows), 2, sampler=sampler))
batches = (batch for _ in range(9) for (batch,) in loader)
for _ in run.steps(3):
    learn(next(batches))
run.leave()
