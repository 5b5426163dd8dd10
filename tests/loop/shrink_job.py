"""A small CNN in DDP, or a Llama in FSDP2 or a Trainer, whose recovery can be disturbed.

usage: shrink_job.py FOLDER cnn|llama|trainer [SITE/RANK:CALL[:hold]]...
A fault comes once, at that call of the loss in a process of the recovery.
"""
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

import viaduct

folder, kind, faults = Path(sys.argv[1]), sys.argv[2], sys.argv[3:]
recovering, calls = os.environ.get("VIADUCT_PHASE") == "recovery", 0
me = f"{os.environ['VIADUCT_SITE']}/{os.environ['RANK']}"


def loss_of(output, batch):
    global calls
    calls += 1
    for number, fault in enumerate(each.split(":") for each in faults):
        token = folder / f"fault-{number}"
        if recovering and fault[:2] == [me, str(calls)] and not token.exists():
            token.touch()
            if len(fault) == 2:
                os.kill(os.getpid(), signal.SIGKILL)
            while True:     # until the stop
                time.sleep(0.02)
    return functional.cross_entropy(output, batch[1])


def classifier():
    y = torch.arange(192) % 3
    x = torch.randn(192, 1, 6, 6) + 2 * (y.view(-1, 1, 1, 1) - 1)
    model = nn.Sequential(nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Dropout(0.1),
                          nn.Flatten(), nn.Linear(256, 32), nn.ReLU(), nn.Linear(32, 3))
    data = list(zip(x, y))
    return nn.parallel.DistributedDataParallel(model), data[:96], {
        "eval": data[96:], "loss": loss_of,
        "student": lambda: nn.Sequential(nn.Flatten(), nn.Linear(36, 4), nn.Linear(4, 3))}


def language_model():
    import transformers
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=32, hidden_size=32, intermediate_size=64, num_hidden_layers=3,
        num_attention_heads=4, num_key_value_heads=2, tie_word_embeddings=True))
    rows = (torch.arange(64)[:, None] + torch.arange(8)) % 32
    data = [{"input_ids": row, "labels": row} for row in rows]
    return model, data, {"eval": data[:32]}


def own_loop(model, data, export):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    run = viaduct.join(model, state={"optimizer": optimizer})
    run.export(**export)
    loader = run.loader(data, batch_size=8, shuffle=True)
    for _ in run.epochs(4):
        for batch in loader:
            if kind == "cnn":
                functional.cross_entropy(model(batch[0]), batch[1]).backward()
            else:
                model(**batch).loss.backward()
            run.average()
            optimizer.step()
            optimizer.zero_grad()
    run.leave()


torch.manual_seed(0)
model, data, export = (dist.init_process_group("gloo") or classifier() if kind == "cnn"
                       else language_model())
try:
    if kind == "trainer":
        import transformers
        viaduct.adapt(transformers.Trainer(model, transformers.TrainingArguments(
            str(folder / "trainer"), max_steps=8, learning_rate=0.01, use_cpu=True, report_to=[],
            save_strategy="no", disable_tqdm=True), train_dataset=data), **export).train()
    else:
        if kind == "llama":
            from torch.distributed.fsdp import fully_shard
            dist.init_process_group("gloo")
            mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
            for part in (*model.model.layers, model):
                fully_shard(part, mesh=mesh)
        own_loop(model, data, export)
finally:
    if recovering:
        (folder / "cleaned-up").touch()
