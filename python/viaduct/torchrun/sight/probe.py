"""Tells the parent which calls this rank has begun, while it makes no step. Not run on a GPU."""
from __future__ import annotations

import atexit
import contextlib
import os
import re
import threading
import time
from collections.abc import Iterator, Sequence

from .. import channel, frames
from ..group import registry
from . import stacks, waits
from .hangs import REQUEST, TICK_S
from .waits import Count, bits_of

_IN_CALL = re.compile(r"/torch/(distributed|autograd|nn/parallel)/|/viaduct/torchrun/group/")


def _counts(rank: int, size: int, stack: Sequence[str]) -> Iterator[Count]:
    is_in_call = bool(_IN_CALL.search(next(each for each in stack if "/threading.py" not in each)))
    world = registry.c10d._world
    # Only a process that has entered init_process_group reports, so that waits for the others.
    yield Count("start", bits_of(range(size)), 1, any(" in init_process_group" in each
                                                      for each in stack))
    for group, (backend, _) in list(world.pg_map.items()):
        with contextlib.suppress(KeyError, RuntimeError):   # it is being made, or counts nothing
            if hasattr(group, "begun_calls"):
                for name, ranks, calls, is_open in group.begun_calls():
                    yield Count(name, bits_of(ranks), calls, is_open)
                if is_in_call and (senders := group.awaited_senders()):
                    yield Count(f"{rank}<{senders}", bits_of(senders), 1, True)
            else:
                # gloo also counts send and recv, so unequal counts alone prove no wait. A rank
                # waits for NCCL wherever it next needs the GPU.
                ranks = world.pg_group_ranks[group]
                yield Count(f"{world.pg_names[group]}/{min(ranks)}", bits_of(ranks),
                            group._get_sequence_number_for_group(), is_in_call, "nccl" in backend)


def attach(rank: int, size: int) -> None:
    """Starts the thread that reports a standstill, once, when the process becomes a rank."""
    if channel.VARIABLE not in os.environ:
        return
    stacks.offer(os.environ[channel.VARIABLE])
    looking, pid, caller = threading.Lock(), os.getpid(), threading.current_thread()

    def read_stack() -> list[str]:
        # A variable for all frames would make a cycle, which keeps the program's tensors alive.
        return stacks.of_frame(frames.of_threads()[
            (caller if caller.is_alive() else threading.main_thread()).ident or 0])

    def serve() -> None:
        while True:
            step = channel.steps()
            time.sleep(2 * TICK_S)
            if channel.steps() == step:
                with contextlib.suppress(Exception):
                    with looking:
                        stack = read_stack()
                        counts = waits.encode(list(_counts(rank, size, stack)))
                    channel.ask(REQUEST, step=step, counts=counts, stack=stack)

    # A thread that is inside PyTorch at the exit would abort the process.
    atexit.register(lambda: os.getpid() == pid and looking.acquire(timeout=TICK_S))
    threading.Thread(target=serve, name="viaduct-probe", daemon=True).start()
