"""A script for Ignite. usage: ignite_job.py [SITE:EVENT:ITERATION]..., each a kill."""
import torch._dynamo  # noqa: I001 (first, so that the spare process serves it)
import os
import signal
import sys
from pathlib import Path

from ignite.engine import Engine, Events
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, LAST_ITERATION = 3, 10
HERE = Path(__file__).parent        # the test runs a copy


def build(batch_size):
    """The weights depend on Ignite's counters, on a handler, and on an early stop."""
    torch.manual_seed(0)
    data = DataLoader(TensorDataset(torch.randn(32, 4), torch.randn(32, 2)), batch_size)
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

    def train_step(engine, batch):
        scale = engine.state.epoch + 0.1 * engine.state.iteration
        loss = scale * torch.nn.functional.mse_loss(model(batch[0]), batch[1])
        loss.backward()
        engine.state.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()

    engine = Engine(train_step)
    engine.add_event_handler(Events.EPOCH_COMPLETED, lambda: schedule.step())
    engine.add_event_handler(Events.ITERATION_COMPLETED(once=LAST_ITERATION), Engine.terminate)
    return engine, model, data, {"optimizer": optimizer, "schedule": schedule}


def kill_once(engine, fault):
    here = f"{os.environ['VIADUCT_SITE']}:{engine.last_event_name.name}:{engine.state.iteration}"
    if fault == here and not (HERE / fault).exists():
        (HERE / fault).touch()
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    import ignite_adapter

    engine, model, data, state = build(batch_size=4)
    for fault in sys.argv[1:]:
        engine.add_event_handler(Events[fault.split(":")[1]], kill_once, fault)
    ignite_adapter.fit(engine, model, data, EPOCHS, **state)
    torch.save(model.state_dict(), HERE / f"weights-{os.environ['VIADUCT_SITE']}.pt")
