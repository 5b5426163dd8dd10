"""Counts what viaduct.join adds to the steps of a Llama on GPUs, with tensors without storage."""
import collections
import contextlib
import gc
import importlib
import os
import statistics
import tempfile
import time

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from viaduct.loop.checkpoint import pace_policy
from viaduct.loop.run import Run
from viaduct.loop.stepping.steps import Steps
from viaduct.loop.sync.sites import drift

from . import echo, llama, module
from .meter import counted, switch
from .processes import ranks

WARM_STEPS = 4


class Ledger:
    """The counts of each time that a part ran. Those of an inner part are not the outer one's."""

    def __init__(self):
        self.parts, self._inner = collections.defaultdict(list), [collections.Counter()]

    @contextlib.contextmanager
    def part(self, name):
        self._inner.append(collections.Counter())
        with counted() as found:
            began_s = time.thread_time()
            yield
            took_s = time.thread_time() - began_s
        found["host_s"] = took_s - found["inside_cpu_s"]
        inner = self._inner.pop()
        self._inner[-1].update(found)
        self.parts[name].append(found - inner)

    def medians(self):
        return {name: collections.Counter({key: statistics.median_low(one[key] for one in found)
                                           for key in set().union(*found)})
                for name, found in self.parts.items()}


class Script:
    """1B with DDP, or 8B with FSDP2; fp32 weights and AdamW."""

    def __init__(self, size, device):
        self.model, self._loss = llama.model(size, device), torch.ones((), device=device)
        self._is_sharded = size == "8B"
        if self._is_sharded:
            mesh = init_device_mesh(device.type, (torch.distributed.get_world_size(),))
            for part in (*self.model.layers, self.model):
                fully_shard(part, mesh=mesh)
        else:
            self.model = torch.nn.parallel.DistributedDataParallel(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)

    def backward(self):
        """Viaduct has no part in FSDP2's pass, which is slow here. So it only makes gradients."""
        if not self._is_sharded:
            self.model(self._loss).backward()
        for parameter in self.model.parameters() if self._is_sharded else ():
            parameter.grad = torch.empty_like(parameter)
        return self._loss

    def step(self):
        if not self.optimizer.state:
            self.optimizer.step()
        self.optimizer.zero_grad()


def _rank(device, size, settings, codec, folder, steps):
    switch(stored_bytes=1 << 16, memory_bytes=1 << 40)
    gc.disable()        # so a cycle that holds tensors shows as memory
    torch.manual_seed(settings.seed)
    torch.autograd.set_multithreading_enabled(False)    # so this thread's clock has the hooks
    os.environ.update(VIADUCT_RUN=folder, VIADUCT_SHM_DIR=folder, VIADUCT_INCARNATION="1")
    script, alone, ledger, act = Script(size, device), Ledger(), Ledger(), Steps._act
    for _ in range(max(steps + 1, 3)):
        module.reset_peak_memory_stats()
        with alone.part("backward alone"):
            script.backward()
        script.step()
    alone_bytes = module.max_memory_allocated()

    def counted_act(self, action, *others):
        with ledger.part(action.name.lower()):
            act(self, action, *others)

    # What is rare comes in every second step here. The caller knows how often it really comes.
    echo.install(settings, codec)
    Steps._act, pace_policy.interval = counted_act, lambda _: 2 - settings.across
    if settings.local:
        settings = settings._replace(local=settings.local._replace(every=2, growth=0),
                                     overlap=min(settings.overlap, 1))
    else:
        drift.EVERY_STEPS = 2
    run = Run(script.model, {"optimizer": script.optimizer}, settings=settings)
    loop, hooks = run.steps(), run._parts.weights.hooks
    for step in range(WARM_STEPS + steps):
        if step == WARM_STEPS:
            ledger.parts.clear()
        with ledger.part("boundary"):
            next(loop)
        with ledger.part("backward"):
            loss = script.backward()
        with ledger.part("average"):
            run.average(loss=loss)
            hooks._before_step(script.optimizer)        # Script.step() calls no hook
            hooks._on_step(script.optimizer)
        script.step()
    if watch := run._parts.weights._watch:
        with ledger.part("watch"):
            watch._after_optimizer(script.optimizer)
            watch.end_step()
    if "compare" not in ledger.parts:
        with ledger.part("compare"):
            run._parts.weights.sound_digest(1)
    return {**alone.medians(), **ledger.medians(), "memory": collections.Counter(
        extra_bytes=module.max_memory_allocated() - alone_bytes)}


def count(size, settings, codec, steps=2, gpus=8):
    """By part, the counts of the rank that has the most. link_bytes are those of all ranks."""
    importlib.import_module("torch._dynamo")    # once, not in each rank's optimizer
    gc.freeze()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        found = ranks(gpus, _rank, size, settings, codec, folder, steps)
    return {part: collections.Counter({
        key: (sum if key == "link_bytes" else max)(each[part][key] for each in found)
        for key in set().union(*(each[part] for each in found))}) for part in found[0]}
