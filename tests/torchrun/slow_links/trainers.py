"""A Trainer and Lightning with local steps: all sites end with what was judged and saved."""
import lightning
import torch
import torch.distributed as dist
from common import flat, same
from lightning.pytorch.strategies import DDPStrategy
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

torch.manual_seed(0)
TEXTS = [{"input_ids": row, "labels": row} for row in torch.randint(8, (64, 8)).cumsum(1)]


def alike(model):
    dist.broadcast(first := flat(model.state_dict().values()), 0)
    same(model.state_dict().values(), first, 0)


def gpt():
    return GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=8, n_embd=8, n_layer=1, n_head=1))


def trained(model, **options):
    arguments = TrainingArguments(
        "out", use_cpu=True, ddp_backend="gloo", per_device_train_batch_size=2, max_steps=8,
        gradient_accumulation_steps=2, learning_rate=0.01, lr_scheduler_type="constant",
        report_to=[], **options)
    trainer = Trainer(model, arguments, train_dataset=TEXTS, eval_dataset=TEXTS[:8])
    trainer.train()
    return trainer


class Gan(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.maker, self.critic = torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)

    def training_step(self, batch):
        for optimizer, sign in zip(self.optimizers(), (1, -1)):
            with self.toggled_optimizer(optimizer):
                self.manual_backward(sign * self.critic(self.maker(batch)).sigmoid().mean())
                optimizer.step()
                optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.Adam(half.parameters(), 0.01) for half in (self.maker, self.critic)]


trainer = trained(gpt(), save_steps=4, eval_strategy="steps", eval_steps=4)
judged = [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row]
dist.barrier()
trainer.model.load_state_dict(load_file("out/checkpoint-4/model.safetensors"), strict=False)
assert trainer.evaluate()["eval_loss"] == judged[0]

adapted = get_peft_model(gpt(), LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
alike(trained(adapted, save_strategy="no").model.merge_and_unload())

lightning.Trainer(accelerator="cpu", devices=1, num_nodes=2, max_epochs=1, barebones=True,
                  strategy=DDPStrategy(find_unused_parameters=True)).fit(
    gan := Gan(), torch.utils.data.DataLoader(torch.randn(32, 8), batch_size=2))
alike(gan)
