"""One site of the comparison with hivemind: its optimizer in its default, synchronous way."""

import os

import hivemind

import work

model, data = work.setup()
dht = hivemind.DHT(
    initial_peers=os.environ["RIVALS_PEERS"].split(),
    start=True,
    host_maddrs=[f"/ip4/{os.environ['RIVALS_ADDRESS']}/tcp/0"],
)
optimizer = hivemind.Optimizer(
    dht=dht,
    run_id="gpt",
    batch_size_per_step=work.BATCH // work.SITES,
    target_batch_size=work.BATCH,
    params=model.parameters(),
    optimizer=work.optimizer,
    matchmaking_time=3.0,
    averaging_timeout=10.0,
    verbose=True,
)
optimizer.load_state_from_peers()
told = None
while not work.finished(0, 1):  # a peer that has finished goes on for the sake of the other
    step = optimizer.local_epoch
    if step != told:
        told = step
        work.tell(step)
        if step >= work.STEPS and not work.finished():  # epochs can be skipped
            work.finish(model)
    loss = work.loss_of(model, *work.share(data, step))
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
optimizer.shutdown()
dht.shutdown()
