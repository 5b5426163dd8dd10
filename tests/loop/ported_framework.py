"""A contrastive model in a framework. With `gather`, its loss takes the negatives of all ranks.

usage: ported_framework.py trainer|accelerate|lightning [gather] [noisy]
"""
import importlib
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

words = sys.argv[1:]
torch.manual_seed(0)
rows = [{"x": x} for x in torch.randn(256, 8)]


def collate(batch):
    x = torch.stack([row["x"] for row in batch])
    return {"x": x + torch.randn_like(x) if "noisy" in words else x}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Linear(16, 4))

    def forward(self, x):
        queries, keys = self.layers(x), self.layers(x)
        if "gather" in words and dist.is_initialized():
            others = [torch.empty_like(keys) for _ in range(dist.get_world_size())]
            dist.all_gather(others, keys.detach())
            del others[dist.get_rank()]
            keys = torch.cat([keys, *others])
        return {"loss": F.cross_entropy(queries @ keys.T, torch.arange(len(x)))}


net = Net()
loader = torch.utils.data.DataLoader(rows, 4, shuffle=True, collate_fn=collate)
if "trainer" in words:
    import transformers
    arguments = transformers.TrainingArguments(
        "out", per_device_train_batch_size=4, gradient_accumulation_steps=2, max_steps=8,
        save_steps=2, logging_steps=1, report_to=[], use_cpu="gather" not in words)
    transformers.Trainer(net, arguments, collate, train_dataset=rows).train()
elif "lightning" in words:
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch, _):
            loss = self.net(**batch)["loss"]
            self.log("mean_loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    module = Module()
    module.net = net
    lightning.Trainer(max_epochs=3, limit_train_batches=2, logger=False).fit(module, loader)
else:
    package = "viaduct"     # an import statement would keep the trainers above from being adapted
    accelerator = importlib.import_module(package).Accelerator(cpu=True)
    net, optimizer, loader = accelerator.prepare(net, torch.optim.AdamW(net.parameters()), loader)
    for _ in accelerator.epochs(2):
        for batch in loader:
            accelerator.backward(net(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            accelerator.wait_for_everyone()
torch.save({}, "behind_the_loop.pt")
