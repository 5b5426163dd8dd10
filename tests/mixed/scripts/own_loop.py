"""The port of plain_loop.py."""
import itertools

import parts
import torch
import witness
from parts import ACCUMULATE, DRAWN

import viaduct

SHARD_ROWS = 8


def read(first, _seed):
    return map(parts.row, range(first, min(first + SHARD_ROWS, DRAWN.samples)))


def new_loader():
    data = parts.Stream() if DRAWN.loader == "stream" else parts.Rows()
    if DRAWN.loader == "shards":
        data = viaduct.Shards(list(range(0, DRAWN.samples, SHARD_ROWS)), read)
    return run.loader(data, seed=DRAWN.order, **parts.loader_options())


def backward(batch):
    witness.before_batch(net, run.step)
    loss = model(**batch)["loss"]
    witness.after_batch(batch, loss)
    scaler.scale(loss / ACCUMULATE).backward()
    return loss.item()


def update(losses, epoch):
    if DRAWN.schedule == "progress":
        optimizer.param_groups[0]["lr"] = DRAWN.rate * (1 - run.progress)
    run.average(loss=sum(losses) / len(losses))
    witness.before_step(net)
    scaler.step(optimizer)
    scaler.update()
    parts.after_step(net, average)
    witness.after_step(net, optimizer, epoch)
    optimizer.zero_grad()
    if DRAWN.schedule != "progress":
        run.state["schedule"].step()


model = net = parts.new_net()
if DRAWN.wrapped:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
optimizer, average = parts.new_optimizer(net), parts.new_average(net)
scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=DRAWN.precision == "scaler")
run = viaduct.join(model, state={"optimizer": optimizer, "scaler": scaler, **average})
loader = new_loader()
if DRAWN.schedule != "progress":
    run.state["schedule"] = parts.new_schedule(optimizer, parts.steps_of(loader))
if DRAWN.loop == "steps":
    batches = witness.passes_over(loader)
    for _ in run.steps(DRAWN.steps):
        update([backward(next(batches)) for _ in range(ACCUMULATE)], None)
else:
    for epoch in run.epochs(DRAWN.epochs):
        batches = iter(loader)
        while losses := [backward(batch) for batch in itertools.islice(batches, ACCUMULATE)]:
            update(losses, epoch)
run.leave()
witness.end(net, average)
