"""Fine-tunes the published GPT-2 124M on a few sentences, alone or as a worker of a run.

Alone, it prints the loss of each step as JSON.
FSDP: shards the model. EVERY: local steps per round. LAYERS: uses only the first ones.
"""
import json
import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "python"), str(ROOT / "tests/oracle")]

import torch                                    # noqa: E402
from pytorch_device import DEVICE               # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from transformers import AutoModelForCausalLM, AutoTokenizer    # noqa: E402

import viaduct                                  # noqa: E402

MODEL = "openai-community/gpt2"
STEPS, BATCH, CONTEXT = 3, 2, 32

torch.set_num_threads(1)
text = Path("/usr/share/common-licenses/GPL-3").read_text()[:2000]
tokens = AutoTokenizer.from_pretrained(MODEL)(" ".join(text.split()), return_tensors="pt").input_ids
# All samples are in each step, so the order of a run's samples does not matter.
data = tokens[0, :BATCH * CONTEXT].view(BATCH, CONTEXT)
# from_pretrained turns dropout off.
model = AutoModelForCausalLM.from_pretrained(MODEL, n_layer=int(os.environ.get("LAYERS", 12)))
model.to(DEVICE)
if os.environ.get("FSDP"):
    for part in (*model.transformer.h, model):
        fully_shard(part, mesh=viaduct.mesh()["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)


def step(batch):
    loss = model(input_ids=batch.to(DEVICE), labels=batch.to(DEVICE)).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.item()


if os.environ.get("VIADUCT_RUN"):
    run = viaduct.join(model, optimizer, samples=len(data), every=int(os.environ.get("EVERY", 1)))
    for batch in run.loader(data, batch_size=BATCH):
        run.log(loss=step(batch))
    run.leave()
else:
    print(json.dumps([step(data) for _ in range(STEPS)]))
