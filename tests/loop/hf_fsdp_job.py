"""FSDP 2 with cpu_ram_efficient_loading, in which only a site's rank 0 has the weights.

usage: hf_fsdp_job.py FOLDER OPTIONS. With the option "plain" it is without Viaduct.
"""
import json

import accelerate
import torch
import torch.distributed as dist
import transformers
from hf_faults import FOLDER, ME, OPTIONS, fault
from torch.utils.data import DataLoader

if not OPTIONS.get("plain"):
    import viaduct


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.head = torch.nn.Linear(4, 6).requires_grad_(False), torch.nn.Linear(6, 2)
        self.register_buffer("shift", torch.randn(4))

    def forward(self, x, labels):
        logits = self.head(self.base(x + self.shift))
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


def with_fsdp(accelerator):
    """Accelerate does this by itself only on GPUs."""
    for state in accelerate.PartialState(), accelerator.state:
        state.distributed_type = accelerate.DistributedType.FSDP
    accelerator.state.fsdp_plugin = accelerate.FullyShardedDataParallelPlugin(
        fsdp_version=2, cpu_ram_efficient_loading=True,
        state_dict_type=OPTIONS.get("files", "FULL_STATE_DICT"))
    return accelerator


def values():
    return {name: (each.full_tensor() if hasattr(each, "placements") else each).tolist()
            for name, each in model.state_dict().items()}


class Faults(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        fault("step", state.global_step)
        if state.global_step == 0:      # as the first evaluation would gather objects
            assert len(trainer.gather_function([ME])) == args.world_size


dist.init_process_group("gloo")
torch.manual_seed(0)
rows = [{"x": x, "labels": (x[0] > 0).long()} for x in torch.randn(24, 4)]
torch.default_generator.manual_seed(dist.get_rank())    # only for other first weights
model, result = Net(), {}
if OPTIONS["kind"] == "trainer":
    trainer = transformers.Trainer(model, transformers.TrainingArguments(
        FOLDER / (f"out-{ME[0]}" if OPTIONS.get("apart") else "out"), use_cpu=True, report_to=[],
        per_device_train_batch_size=2, max_steps=4, save_steps=2, eval_strategy="steps",
        eval_steps=1, disable_tqdm=True,
        # With these, different meshes round alike.
        lr_scheduler_type="constant", max_grad_norm=0),
        optimizer_cls_and_kwargs=(torch.optim.SGD, {"lr": 0.125, "momentum": 0.5}),
        train_dataset=rows, eval_dataset=rows[:6], callbacks=[Faults()])
    with_fsdp(trainer.accelerator)
    trainer.is_fsdp_enabled = True
    (trainer if OPTIONS.get("plain") else viaduct.adapt(trainer)).train()
else:
    accelerator = with_fsdp(viaduct.Accelerator(cpu=True))
    result["made"], other = values(), Net().state_dict()
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.SGD(model.head.parameters(), 0.1), DataLoader(rows, 2))
    result["prepared"] = values()
    second = accelerate.utils.fsdp2_load_full_state_dict(accelerator, Net(), other)
    result.update(given=other["shift"].tolist(), loaded=second.shift.tolist(),
                  is_main=accelerator.is_main_process)
    for _ in accelerator.epochs(1):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
(FOLDER / f"result-{ME.replace('/', '')}.json").write_text(
    json.dumps({"weights": values(), **result}))
