"""One site of the comparison with torchft: training over two replica groups.

The gradient of a synchronous step goes through Manager.allreduce, not through torchft's
DistributedDataParallel: over gloo that one raises in the surviving group when another group dies
(torchft 0.2.0), and then all groups start at step 0.
"""

import os
from datetime import timedelta

import torch
import work
from torchft import Manager, Optimizer, ProcessGroupGloo

model, data = work.setup()
inner = work.optimizer(model.parameters())


def load(state):
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["optimizer"])


def together():
    optimizer = Optimizer(manager, inner)
    while manager.current_step() < work.STEPS:
        optimizer.zero_grad()  # a new quorum; after a restart, the weights of the other group
        loss = work.loss_of(model, *work.share(data, manager.current_step()))
        loss.backward()
        gradient = torch.nn.utils.parameters_to_vector(p.grad for p in model.parameters())
        manager.allreduce(gradient).wait()
        parts = gradient.split([p.numel() for p in model.parameters()])
        for parameter, part in zip(model.parameters(), parts):
            parameter.grad.copy_(part.view_as(parameter))
        optimizer.step()
        work.tell(manager.current_step(), loss.item())


manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=30)),
    min_replica_size=int(os.environ["RIVALS_MIN"]),
    load_state_dict=load,
    state_dict=lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
    replica_id=f"site_{work.SITE}",
    timeout=timedelta(seconds=60),
    quorum_timeout=timedelta(seconds=300),
    use_async_quorum=False,
    quorum_retries=100,
)
together()
work.finish(model)
manager.shutdown()
