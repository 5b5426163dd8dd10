"""A small own loop for `--from`. Arguments: steps, seed of the first weights, rate, s per step."""
import sys
import time

import torch

import viaduct

steps, seed, rate, pause_s = int(sys.argv[1]), int(sys.argv[2]), *map(float, sys.argv[3:5])
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 2))
torch.manual_seed(seed)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))
model[0].requires_grad_(False)
optimizer = torch.optim.Adam(model[1:].parameters(), lr=rate)
run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(data, batch_size=8)
for _ in run.epochs(steps // 4):
    for x, y in loader:
        loss = torch.nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        time.sleep(pause_s)
run.leave()
