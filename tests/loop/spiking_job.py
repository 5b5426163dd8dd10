"""A framework trains on data with a poisoned stretch. usage: spiking_job.py FOLDER FRAMEWORK"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import sys
from pathlib import Path

import viaduct

folder, framework = Path(sys.argv[1]), sys.argv[2]
site = os.environ["VIADUCT_SITE"]
torch.manual_seed(0)
X = torch.randn(16 * 190, 8)
Y = X @ torch.randn(8, 4) / 3 + 0.1 * torch.randn(len(X), 4)
rows = [{"x": x, "labels": y} for x, y in zip(X, Y)]
loader = torch.utils.data.DataLoader(rows, 8)


class Net(torch.nn.Linear):
    def forward(self, x, labels, step=None):
        if framework != "accelerate":
            step = (trainer.state if framework == "trainer" else trainer).global_step
        labels = labels + (torch.nan if (site, step) == ("a", 12) else 30 * (125 <= step < 165))
        return {"loss": (super().forward(x) - labels).square().mean()}


net = Net(8, 4)
if framework == "trainer":
    import transformers

    trainer = viaduct.adapt(transformers.Trainer)(net, transformers.TrainingArguments(
        folder / site, num_train_epochs=1, learning_rate=0.03, report_to=[], use_cpu=True,
        save_strategy="no", disable_tqdm=True), train_dataset=rows)
    trainer.train()
elif framework == "accelerate":
    accelerator = viaduct.Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(
        net, torch.optim.Adam(net.parameters(), 0.03), loader)
    for _ in accelerator.epochs(1):
        for step, batch in enumerate(loader):
            accelerator.backward(model(**batch, step=step)["loss"])
            optimizer.step()
            optimizer.zero_grad()
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.03)

    trainer = lightning.Trainer(max_epochs=1, strategy=viaduct.LightningStrategy(), logger=False,
                                enable_checkpointing=False, enable_progress_bar=False)
    trainer.fit(Module(), loader)
torch.save(net(X, Y, 0)["loss"].detach(), folder / f"{site}0.pt")
