"""Programs of other kinds that would train for weeks. usage: KIND [SAVE]"""
import sys

import torch

kind, save = sys.argv[1], (sys.argv[2:] or [None])[0]
torch.manual_seed(0)


def trainer():
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
    model = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_embd=16, n_layer=1, n_head=2))
    data = [{"input_ids": row, "labels": row} for row in torch.randint(50, (400, 8))]
    options = TrainingArguments("out", max_steps=10**6, save_steps=4, save_total_limit=1,
                                gradient_accumulation_steps=2, use_cpu=True, report_to=[])
    Trainer(model, options, train_dataset=data).train(save)


def lightning():
    from lightning.pytorch import LightningModule, Trainer, callbacks

    class Net(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(8, 1)

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=10**6, logger=False,
            use_distributed_sampler=False, callbacks=[callbacks.ModelCheckpoint("out")]).fit(
        Net(), torch.utils.data.DataLoader(torch.randn(16, 8), 4), ckpt_path=save)


def sharded():
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.fsdp import fully_shard

    import viaduct
    torch.distributed.init_process_group("gloo")
    model = fully_shard(torch.nn.Linear(8, 8), mesh=viaduct.mesh())
    optimizer, saving = torch.optim.AdamW(model.parameters()), torch.distributed.new_group()

    def state(step):
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)), step=step)

    loaded, pending = state(0), None
    if save:
        dcp.load(loaded, checkpoint_id=save)
        set_state_dict(model, optimizer, model_state_dict=loaded["model"],
                       optim_state_dict=loaded["optimizer"])
    for step in range(loaded["step"] + 1, 10**6):
        torch.manual_seed(100 * step + torch.distributed.get_rank())
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 20 == 0:
            if pending:
                pending.result()
            pending = dcp.async_save(state(step), checkpoint_id=f"out/{step}", process_group=saving)


globals()[kind]()
