"""What a test's program needs of its world: rank, size, gather(), barrier() and step().

With CLUSTER_TORCH they are PyTorch's. Without it, the ranks meet at a socket in CLUSTER_NOTES,
which saves each process the import. Under Viaduct, they then do for the folder what the process
group and the optimizer's hooks do.
"""
import atexit
import os
import signal
import time
from multiprocessing import connection
from pathlib import Path

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
notes = Path(os.environ["CLUSTER_NOTES"])


class WithTorch:
    def __init__(self):
        import torch
        self._dist = torch.distributed
        self._dist.init_process_group("gloo")
        atexit.register(self._dist.destroy_process_group)
        self._weight = torch.zeros(1, requires_grad=True)
        self._optimizer = torch.optim.SGD([self._weight], lr=0.1)

    def gather(self, value):
        values = [None] * size
        self._dist.all_gather_object(values, value)
        return values

    def step(self):
        self._weight.sum().backward()
        self._optimizer.step()


class Plain:
    def __init__(self, start):
        address = str(notes / f"{os.environ['CLUSTER_JOB']}-{start}.socket")
        if rank == 0:
            with connection.Listener(address + ".new", backlog=size) as listener:
                os.chmod(listener.address, 0o777)
                os.link(listener.address, address)
                self._peers = [listener.accept() for _ in range(size - 1)]
        else:
            while not os.path.exists(address):
                time.sleep(0.05)
            self._peers = [connection.Client(address)]

    def gather(self, value):
        try:
            if rank:
                self._peers[0].send((rank, value))
                return self._peers[0].recv()
            by_rank = dict([(0, value), *(peer.recv() for peer in self._peers)])
            values = [by_rank[each] for each in range(size)]
            for peer in self._peers:
                peer.send(values)
            return values
        except (EOFError, OSError):     # a rank has died: wait for the launcher, as NCCL does
            while True:
                signal.pause()

    def step(self):
        pass


class UnderViaduct(Plain):
    param_groups = ()       # it stands for the optimizer, too

    def __init__(self):
        from viaduct.common.messages.place import from_environment
        from viaduct.torchrun.entry import start
        from viaduct.torchrun.folder import attach
        from viaduct.torchrun.folder.program import ordering, watcher
        place, journal = from_environment(), attach._journal()
        attach._weight_count = attach._weights_checksum = lambda _: 0       # they import PyTorch
        start.claim()
        start.attach()
        self._order = ordering.Ordering(place, journal)
        self._steps = attach.Steps(lambda: watcher.Watcher(journal, rank, {}),
                                   lambda: self._order.calls)
        self._steps.has_gradients = True
        self._steps.must_tell = rank == 0 and bool(journal.start.resumed)
        super().__init__(place.start)

    def gather(self, value):
        self._order.calls += 1
        tokens, values = zip(*super().gather((self._order.departs(), value)))
        for token in filter(None, tokens):
            self._order.arrives(token)
        return list(values)

    def step(self):
        self._steps.before(self)
        self._steps.after(self)


_world = (WithTorch() if os.environ.get("CLUSTER_TORCH")
          else UnderViaduct() if "VIADUCT_PLACE" in os.environ else Plain("reference"))


def gather(value):
    """Returns the values of all ranks, in their order."""
    return _world.gather(value)


def barrier():
    gather(None)


def step(gradient=None):
    """A collective, and then a step of the optimizer. Returns the gradients of all ranks."""
    gradients = gather(gradient)
    _world.step()
    return gradients
