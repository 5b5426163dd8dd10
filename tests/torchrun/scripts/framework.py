"""framework.py trainer|zero2|fsdp|lightning|handler FOLDER [SAVE]: prints the samples of each step.

It makes no periodic saves. While FOLDER/hold-STEP exists, the ranks wait before that step until
they are asked for a save.
"""
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

KIND, GATES, RESUME = sys.argv[1], Path(sys.argv[2]), (*sys.argv[3:], None)[0]
RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
ROWS = [{"x": torch.tensor([i / 32, 1.0])} for i in range(32)]
torch.manual_seed(0)
line = torch.nn.Linear(2, 2)    # FSDP gives each rank a row
signals = []


def loss_of(x, done):
    if (gate := GATES / f"hold-{done}").exists() and "VIADUCT_PARENT" in os.environ:
        from viaduct.torchrun.saving import words
        (GATES / f"at-{done}-{RANK}-of-{SIZE}").touch()
        while gate.exists() and not signals and words.own()[words.TARGET] in (0, words.DECIDING):
            time.sleep(0.02)
    sys.stdout.write(f"\nSTEP {done} {[round(32 * each) for each in x[:, 0].tolist()]}\n")
    sys.stdout.flush()
    return (line(x) - x[:, :1].square()).square().mean()


def with_deepspeed():
    """As tests/public/programs/zero.py prepares it for CPUs."""
    import deepspeed
    from accelerate import PartialState
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    zero = {"stage": 2, "reduce_bucket_size": 2000, "allgather_bucket_size": 2000}
    return {"accelerator_config": {"use_configured_state": True},
            "deepspeed": {"zero_optimization": zero, "train_micro_batch_size_per_gpu": "auto",
                          "gradient_accumulation_steps": "auto"}}


def with_fsdp():
    """Accelerate ignores FSDP on CPUs, so it must take them for GPUs."""
    from accelerate import DistributedType, PartialState
    PartialState(cpu=True).distributed_type = DistributedType.MULTI_GPU
    return {"accelerator_config": {"use_configured_state": True}, "fsdp": True,
            "fsdp_config": {"version": 2, "auto_wrap_policy": "NO_WRAP",
                            "state_dict_type": "SHARDED_STATE_DICT"}}


def with_trainer():
    import transformers

    class Net(torch.nn.Sequential):
        def forward(self, x):
            return {"loss": loss_of(x, trainer.state.global_step)}

    more = {"zero2": with_deepspeed, "fsdp": with_fsdp}.get(KIND, lambda: {"use_cpu": True})()
    trainer = transformers.Trainer(Net(line), transformers.TrainingArguments(
        "out", per_device_train_batch_size=2, num_train_epochs=2,
        learning_rate=0.05, report_to=[], disable_tqdm=True, dataloader_num_workers=1,
        save_total_limit=1, optim="adamw_torch", **more), train_dataset=ROWS)
    trainer.train(RESUME)


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = line

        def training_step(self, batch, _index):
            return loss_of(batch["x"], self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), 0.05)
            schedule = torch.optim.lr_scheduler.CosineAnnealingLR(
                optimizer, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    lightning.Trainer(
        accelerator="cpu", devices=2, max_epochs=2, logger=False, enable_progress_bar=False,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_epochs=2)]
    ).fit(Module(), torch.utils.data.DataLoader(ROWS, 2, shuffle=True, num_workers=1),
          ckpt_path=RESUME)


def with_handler():
    signal.signal(signal.SIGTERM, lambda number, _frame: signals.append(number))
    torch.distributed.init_process_group("gloo")
    optimizer, first = torch.optim.Adam(line.parameters(), 0.05), 0
    if RESUME:      # each rank needs the file of the other one too
        first = int(RESUME.rpartition("-")[2])
        for rank, part in enumerate((line, optimizer)):
            part.load_state_dict(torch.load(f"{RESUME}/{rank}.pt"))
    batches = 2 * list(torch.utils.data.DataLoader(ROWS[RANK::SIZE], 2))
    for done in range(first, len(batches)):
        optimizer.zero_grad()
        loss_of(batches[done]["x"], done).backward()
        asked = torch.tensor(len(signals))
        for each in line.weight.grad, line.bias.grad, asked:
            torch.distributed.all_reduce(each)
        optimizer.step()
        if asked:
            os.makedirs(save := f"out/checkpoint-{done + 1}", exist_ok=True)
            torch.save((line, optimizer)[RANK].state_dict(), f"{save}/{RANK}.pt")
            break
    torch.distributed.destroy_process_group()


try:
    {"lightning": with_lightning, "handler": with_handler}.get(KIND, with_trainer)()
finally:
    if not signals:
        weight = line.weight.full_tensor() if KIND == "fsdp" else line.state_dict()["weight"]
        sys.stdout.write(f"\nWEIGHTS {json.dumps(weight.flatten().tolist())}\n")
