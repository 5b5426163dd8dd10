"""A script of the earlier interface for examples.py: tied weights, batch norm, a schedule."""
import torch
import torch.nn as nn
import torch.nn.functional as F

import viaduct

torch.manual_seed(1)
letters = torch.randint(20, (512, 1))
data = torch.utils.data.TensorDataset(letters, (letters[:, 0] + 1) % 20)
model = nn.Sequential(nn.Embedding(20, 16), nn.Flatten(), nn.BatchNorm1d(16), nn.Linear(16, 20))
model[3].weight = model[0].weight
optimizer = torch.optim.AdamW([
    {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": 0.1},
    {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0.0},
])

run = viaduct.join(model, optimizer, samples=len(data))
batches = run.loader(data, batch_size=16)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.01, total_steps=run.steps + 1)
for x, y in batches:
    F.cross_entropy(model(x), y).backward()
    run.clip_grad_norm_(1.0)
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
run.leave()

if run.rank == 0:
    print(f"after the loop: {run.step} steps")
