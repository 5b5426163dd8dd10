"""Counts and reaches one site outside its loop. A comment names the notice of its line."""
import sys

import torch
import torch.distributed as dist
import transformers
from accelerate import PartialState
from lightning.pytorch.utilities import rank_zero_info, rank_zero_only

import viaduct

assert rank_zero_only(lambda: "ran")() == "ran"     # notice: rank_counts_site
rank_zero_info("a message needs no notice")
dist.init_process_group("gloo")
arguments = transformers.TrainingArguments(sys.argv[1], use_cpu=True)
print(arguments.process_index, PartialState().num_processes)
is_first = arguments.process_index == 0     # notice: rank_counts_site
rate = 0.1 * PartialState().num_processes       # notice: size_counts_site
x = torch.tensor([1.0 + viaduct.rank()])
dist.all_reduce(x)      # notice: collective_spans_site
dist.barrier()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), rate)
run = viaduct.join(model, state={"optimizer": optimizer})
for _ in run.steps(2):
    model(x).sum().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
dist.all_gather_object([None], x.item())        # notice: collective_spans_site
run.leave()
