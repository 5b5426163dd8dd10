"""The loss of synchronous training, for bench/slow_links.py: one process has both sites' samples.

usage: synchronous.py JOB_AS_JSON
"""
import json
import sys

import letters
import torch

torch.set_num_threads(1)
job = letters.Job(**json.loads(sys.argv[1]))
model, text = letters.GPT(job), letters.Text(job)
optimizer = letters.optimizer_of(model, job)
for step, rows in enumerate(text.training.split(letters.SITES * job.batch)):
    model(rows).backward()
    letters.prepare_step(model, optimizer, job, step)
    optimizer.step()
    optimizer.zero_grad()
print(json.dumps({"loss": text.loss(model)}))
