"""Counts what `parallel: torchrun` adds to the steps of a Llama on GPUs, in a run over two sites.

The tensors on the device have no storage, but their bytes really pass the hosts, the servers and
TLS. That is too slow for a whole model, so the steps have only a few of its layers.
"""
import collections
import contextlib
import gc
import importlib
import itertools
import os
import socket
import statistics
import time
from multiprocessing.connection import Connection
from pathlib import Path

import harness
from loop import forks
from torchrun.runs import TIMEOUT_S, World

from . import processes, runs
from .counted_job import Program, parameters, threads_cpu_s

ROUND_STEPS = 5         # most of them have no part in a merge
AHEAD_BYTES_MAX = 2e9   # more than any link holds; the other site keeps them in its memory
QUIET_S = 4.0
WARM_STEPS = {"ddp": 2, "fsdp": 1, "megatron": 0}   # DDP builds its buckets again in the second
LOCAL_LAYERS = {"ddp": None, "fsdp": 4}     # of steps that send nothing; FSDP2's pass is slow here


def _over(function, counters):
    return collections.Counter({key: function([each[key] for each in counters])
                                for key in set().union(*counters)})


def _differences(readings):
    return [after - before for before, after in itertools.pairwise(readings)]


def _busiest(counters):
    """Returns the highest of each count. thread_s and server_s are those of one thread."""
    found = _over(max, counters)
    for kind in "thread", "server":
        found[f"{kind}_s"] = max((found.pop(key) for key in list(found)
                                  if key.startswith(f"{kind}:")), default=0)
    found["link_bytes"] = sum(each["link_bytes"] for each in counters) / 2      # each way
    return found


class Ranks:
    def __init__(self, lines, servers):
        self.lines, self._servers = lines, servers

    def ask(self, *order, first=None):
        for line in self.lines[:first]:
            line.send(order)
        assert all(line.poll(TIMEOUT_S) for line in self.lines[:first]), "the ranks hang"
        return [line.recv() for line in self.lines[:first]]

    def readings(self):
        return [*self.ask("reading"), collections.Counter({
            f"server:{thread}": cpu_s for pid in self._servers
            for thread, cpu_s in threads_cpu_s(pid).items()})]


@contextlib.contextmanager
def _running(python, between, gpus):
    """Yields the ranks of a local and a joined site, with the default number of servers."""
    with harness.workspace() as folder, socket.socket(socket.AF_UNIX) as door:
        script, address = Path(folder, "train.py"), f"127.0.0.1:{harness.free_ports(1)[0]}"
        script.write_text(f"from simgpu.counted_job import serve\nserve('{folder}/orders')\n")
        door.bind(f"{folder}/orders")
        door.listen()
        door.settimeout(TIMEOUT_S)
        site = {"ranks": gpus, "threads": 1}
        world = World(folder, script, forking=python, sync={"between": between},
                      coordinator={"listen": address, "address": address},
                      sites=[{"name": "a", "via": "local", **site},
                             {"name": "b", "via": "join", **site}])
        world.start(VIADUCT_SPARE="off")
        world.join("b", address, "--site", "b", VIADUCT_SPARE="off")
        try:
            lines = [Connection(door.accept()[0].detach()) for _ in range(2 * gpus)]
            of_run = harness.below(folder)
            servers = [pid for pid, words in harness.command_lines()
                       if pid in of_run and words[1] == b"ps"]
            assert servers
            yield Ranks(sorted(lines, key=Connection.recv), servers)
        except (EOFError, OSError, AssertionError) as error:
            raise RuntimeError(world.story()) from error


def _alone(kind, size, layers, gpus, steps):
    """Returns the counts of a step without Viaduct, and the peaks of the last backward pass."""
    def rank(_device):
        program, readings = Program(processes.pretend(gpus), sites=1), []
        program.build(kind, size, layers)
        for _ in range(steps):
            program.step()
            readings.append(program.reading())
        if not steps:
            program.backward()
        return _over(statistics.median, _differences(readings[1:])), program.peaks()
    return processes.ranks(1, rank)[0]


def _extra_bytes(peaks_by_rank, alone):
    return max(own - its for peaks in peaks_by_rank for own, its in zip(peaks, alone))


def _unanswered(ranks, kind, size, gpus, alone):
    """Runs the whole model's backward pass at one site only, until that site must wait.

    It has then sent all that it can have under way, and holds as much as on the slowest link.
    """
    def progress():
        total = _over(sum, ranks.ask("reading", first=gpus))
        return total["link_bytes"], total["kernels"] + total["copies"] + total["collectives"]
    ranks.ask("build", kind, size, None)
    seen = [progress()]
    ranks.ask("begin_backward", first=gpus)
    while seen[-1][0] - seen[0][0] < AHEAD_BYTES_MAX and seen.count(seen[-1]) < 3:
        time.sleep(QUIET_S / 2)
        seen.append(progress())
    peaks = ranks.ask("peaks", first=gpus)
    return collections.Counter(link_bytes=seen[-1][0] - seen[0][0],
                               extra_bytes=_extra_bytes(peaks, alone),
                               backward_share=min(map(len, peaks)) / len(alone))


@contextlib.contextmanager
def forking():
    """Yields the `python` for the counts."""
    # Otherwise gloo's thread takes the core from the holder of its lock, and spins.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    os.environ.update(PYTHONPATH=str(runs.HERE.parent))
    importlib.import_module("torch._dynamo")    # once, not in each rank's optimizer
    gc.freeze()
    with forks.python(*runs.PRELOADED) as python:
        yield python


def _steps(ranks, kind, size, layers, warm_steps, steps):
    """Trains a new model. Returns the counts of each step by rank, and last for the servers."""
    ranks.ask("build", kind, size, layers)
    for _ in range(warm_steps):
        ranks.ask("step")
    readings = [ranks.readings()]
    for _ in range(steps):
        ranks.ask("step")
        readings.append(ranks.readings())
    return [_differences(each) for each in zip(*readings)]


def _scaled(by_rank, size, layers, of_steps=statistics.median):
    scale = parameters(size) / parameters(size, layers)
    return _over(lambda amounts: scale * amounts[0],
                 [_busiest([_over(of_steps, each) for each in by_rank])])


def count_sync(python, kind, size, layers, gpus, steps):
    """Returns the counts of the busiest rank by part. Steps are scaled up to the whole model."""
    alone, peaks = _alone(kind, size, layers, gpus, ROUND_STEPS)
    _, whole_peaks = _alone(kind, size, None, gpus, 0)
    with _running(python, {}, gpus) as ranks:
        found = _steps(ranks, kind, size, layers, WARM_STEPS[kind], steps)
        return {"alone": _scaled([[alone]], size, layers), "step": _scaled(found, size, layers),
                "memory": collections.Counter(extra_bytes=_extra_bytes(ranks.ask("peaks"), peaks)),
                "unanswered": _unanswered(ranks, kind, size, gpus, whole_peaks)}


def count_local(python, kind, size, layers, gpus, between):
    """Returns such counts of a local step, and of what a round adds to its steps."""
    more = LOCAL_LAYERS[kind]
    alone, _ = _alone(kind, size, more, gpus, ROUND_STEPS)
    with _running(python, {**between, "every": ROUND_STEPS, "growth": 0, "overlap": 1},
                  gpus) as ranks:
        # The second round counts, because the first one allocates.
        merged = _steps(ranks, kind, size, layers, 2 * ROUND_STEPS - 2, ROUND_STEPS)
        plain = _steps(ranks, kind, size, more, 2, ROUND_STEPS - 2)
    return {"alone": _scaled([[alone]], size, more), "step": _scaled(plain, size, more),
            "round": _scaled(merged, size, layers, lambda amounts: (
                sum(amounts) - len(amounts) * statistics.median(amounts)))}
