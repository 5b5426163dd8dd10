"""A loop with DDP that knows nothing of sites."""
import contextlib
import itertools
import signal
import sys

import parts
import torch
import witness
from parts import ACCUMULATE, DRAWN
from torch.utils.data import DataLoader, DistributedSampler


def is_asked_to_save():
    count = torch.tensor(len(witness.signals))
    torch.distributed.all_reduce(count)
    return bool(count)


def rest_of(loader, done):
    """The epoch's first start has already drawn the loader's seed."""
    with torch.random.fork_rng(enabled=done > 0):
        return itertools.islice(enumerate(loader, 1), done, None)


torch.distributed.init_process_group("gloo")
if DRAWN.handler:
    signal.signal(signal.SIGTERM, lambda number, _frame: witness.signals.append(number))
net = parts.new_net()
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer, average = parts.new_optimizer(net), parts.new_average(net)
scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=DRAWN.precision == "scaler")
options = parts.loader_options()
sampler = DistributedSampler(parts.Rows(), shuffle=options.pop("shuffle"), seed=DRAWN.order)
loader = (DataLoader(parts.Stream(), **options) if DRAWN.loader == "stream"
          else DataLoader(parts.Rows(), sampler=sampler, **options))
schedule = parts.new_schedule(optimizer, parts.steps_of(loader))
objects = {"net": net, "optimizer": optimizer, "scaler": scaler, "schedule": schedule, **average}
for epoch in range(parts.load(objects), DRAWN.epochs):
    sampler.set_epoch(epoch)
    steps_done = schedule.last_epoch - epoch * DRAWN.steps // DRAWN.epochs
    for count, batch in rest_of(loader, steps_done * ACCUMULATE):
        witness.before_batch(net, schedule.last_epoch)
        with model.no_sync() if count % ACCUMULATE else contextlib.nullcontext():
            loss = model(**batch)["loss"]
            scaler.scale(loss / ACCUMULATE).backward()
        witness.after_batch(batch, loss)
        if count % ACCUMULATE == 0:
            scaler.step(optimizer)
            scaler.update()
            parts.after_step(net, average)
            witness.after_step(net, optimizer, epoch)
            optimizer.zero_grad()
            schedule.step()
            parts.list_step(schedule.last_epoch)
            parts.finish_save(steps=1)
            if DRAWN.handler and is_asked_to_save():
                parts.save(objects, epoch)
                sys.exit(0)
    parts.save(objects, epoch + 1)
parts.finish_save()
witness.end(net, average)
torch.distributed.barrier()
