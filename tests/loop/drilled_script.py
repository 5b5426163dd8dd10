"""An own loop with dropout, which writes files inside and behind its loop."""
import sys
from pathlib import Path

import torch

import viaduct

torch.manual_seed(1)
x = torch.randn(256, 8)
data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True) + 3)
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Dropout(0.1), torch.nn.Linear(32, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(data, batch_size=32)
unnamed = 0
for _ in run.epochs(3 * run.world_size):
    for inputs, targets in loader:
        unnamed += "forgets" in sys.argv
        loss = (model(inputs) - targets - unnamed).square().mean()
        optimizer.zero_grad()
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        Path("best.txt").write_text(str(run.step))
Path(sys.argv[1][::-1]).touch()         # reversed, so that no scratch covers it
run.leave()
