"""usage: hf_accelerate_job.py FOLDER OPTIONS. With the option "plain" it is without Viaduct."""
import torch
import torch.nn.functional as F
from hf_faults import OPTIONS, fault, give_scaler, tell
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

if OPTIONS.get("plain"):
    from accelerate import Accelerator
else:
    from viaduct import Accelerator


class Notes(dict):
    def state_dict(self):
        return dict(self)

    def load_state_dict(self, state):
        self.update(state)


MISTAKE = OPTIONS.get("mistake")
torch.manual_seed(0)
X = torch.randn(100, 6)
Y = (X @ torch.randn(6, 3)).argmax(1)
model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 3))
if MISTAKE == "double":
    model, X = model.double(), X.double()
accelerator = Accelerator(gradient_accumulation_steps=1 if MISTAKE == "count" else 2, cpu=True)
give_scaler(accelerator)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 30)
model, optimizer, loader, test, schedule = accelerator.prepare(
    model, optimizer, DataLoader(TensorDataset(X[:53], Y[:53]), batch_size=4, shuffle=True),
    DataLoader(TensorDataset(X[81:], Y[81:]), batch_size=4), schedule)
if MISTAKE == "schedule":
    accelerator._schedulers.clear()     # as if it had not been prepared
my = Notes(batches=0, losses=[], labels=[])
accelerator.register_for_checkpointing(my)
scale = accelerator.reduce(X[accelerator.process_index].std(), "mean")
if MISTAKE == "gather":
    accelerator.gather(torch.zeros(20_000))
if MISTAKE == "state":
    my["rows"] = iter(X)
length = len(loader)
epochs = range if OPTIONS.get("plain") or MISTAKE == "range" else accelerator.epochs
for epoch in epochs(3):
    model.train()
    for x, y in loader:
        with accelerator.accumulate(model):
            loss = F.cross_entropy(model(x / scale), y)
            overflows = my["batches"] == 2 and accelerator.process_index == 1
            accelerator.backward(loss * (float("inf") if overflows else 1))
            if MISTAKE == "backward":
                model(x).sum().backward()
            fault("batch", my["batches"])
            if MISTAKE == "count":
                continue
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.2)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        my["batches"] += 1
    model.eval()
    scores, my["labels"] = [], []
    for x, y in test:
        with torch.no_grad():
            scores.append(accelerator.gather_for_metrics(model(x / scale)))
        fault("evaluation", epoch)
        my["labels"] += accelerator.gather_for_metrics(y.tolist())
    my["losses"].append(F.cross_entropy(torch.cat(scores), torch.tensor(my["labels"])).item())
    if epoch == OPTIONS.get("last") or MISTAKE == "end":
        break
tell(model, **my, rate=schedule.get_last_lr(), length=length, scale=accelerator.scaler.get_scale())
if MISTAKE != "end":
    accelerator.end_training()
