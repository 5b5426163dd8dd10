"""One model through the Trainer, Accelerate or Lightning."""
import os

import torch

import simgpu
import viaduct
from simgpu import frameworks, jobs
from simgpu.jobs import OPTIONS
from viaduct.loop.mesh import transport_check

transport_check.MESSAGE_ELEMENTS = 1000     # the other scripts have the real size
cross_entropy = torch.nn.functional.cross_entropy


def with_trainer():
    import transformers

    class Faults(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            jobs.fault(state.global_step)

    frameworks.for_accelerate(simgpu.start())
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=50, hidden_size=16, intermediate_size=32, num_hidden_layers=1,
        num_attention_heads=2, attention_dropout=OPTIONS["dropout"])).to("sim")
    data = [{"input_ids": each, "labels": each} for each in jobs.WORDS]
    sharded = {"fsdp": True, "fsdp_config": {"version": 2}} if OPTIONS["kind"] == "fsdp" else {}
    arguments = transformers.TrainingArguments(
        jobs.FOLDER / "out", num_train_epochs=2, per_device_train_batch_size=2, learning_rate=0.01,
        gradient_accumulation_steps=2, logging_steps=3, eval_strategy="epoch",
        save_strategy="epoch", report_to=[], disable_tqdm=True, **sharded)
    trainer = viaduct.adapt(transformers.Trainer(model, arguments, train_dataset=data,
                                                 eval_dataset=data[:8], callbacks=[Faults]))
    jobs.tell(model, loss=trainer.train().training_loss)


def with_accelerate():
    import accelerate
    frameworks.for_accelerate(simgpu.start())
    plugin = accelerate.FullyShardedDataParallelPlugin(
        fsdp_version=2, cpu_ram_efficient_loading=True) if OPTIONS["kind"] == "fsdp" else None
    accelerator = viaduct.Accelerator(mixed_precision="bf16" if plugin else "fp16",
                                      fsdp_plugin=plugin, gradient_accumulation_steps=2)
    model = jobs.network().to("cpu" if plugin else "sim")
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.AdamW(model.parameters(), 0.01),
        torch.utils.data.DataLoader(jobs.DATA, 2, shuffle=True, pin_memory=True))
    for epoch in accelerator.epochs(2):
        for index, (words, labels) in accelerator.enumerate(loader):
            with accelerator.accumulate(model):
                loss = cross_entropy(model(words).float(), labels)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            jobs.fault((epoch * len(loader) + index) // 2)
        losses = accelerator.gather(loss.detach())
    jobs.tell(model, loss=losses.tolist())
    accelerator.end_training()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = jobs.network()

        def training_step(self, batch):
            jobs.fault(self.global_step)
            loss = cross_entropy(self.network(batch[0]).float(), batch[1])
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

        def on_train_end(self):
            jobs.tell(self, loss=self.trainer.callback_metrics["loss"].item())

    lightning.Trainer(
        accelerator=frameworks.for_lightning(), devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        strategy=viaduct.LightningStrategy(process_group_backend="simnccl"), max_epochs=2,
        plugins=lightning.pytorch.plugins.MixedPrecision("bf16-mixed", "sim"), logger=False,
        accumulate_grad_batches=2, gradient_clip_val=1.0, enable_progress_bar=False,
        enable_model_summary=False, default_root_dir=jobs.FOLDER,
    ).fit(Module(), torch.utils.data.DataLoader(jobs.DATA, 2, shuffle=True))


globals()[f"with_{OPTIONS['adapter']}"]()
