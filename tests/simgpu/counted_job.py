"""An unchanged program on the simulated GPU, which does what world_counts.py asks of it."""
import collections
import contextlib
import functools
import gc
import os
import threading
import time
from multiprocessing.connection import Client
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from . import llama, meter, module, nccl, processes


@functools.cache
def parameters(size, layers=None):
    return sum(each.numel() for each in _model(size, layers, "meta").parameters())


def _model(size, layers, device):
    """Returns the whole model, or only so many of its layers."""
    if layers:
        width, inner, _, keys, _, has_head = llama.SIZES[size]
        size, llama.SIZES["part"] = "part", (width, inner, layers, keys, 64, has_head)
    return llama.model(size, device)


def threads_cpu_s(pid):
    found = collections.Counter()
    for path in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found[int(path.name)] = int((path / "schedstat").read_text().split()[0]) / 1e9
    return found


class Program:
    """Trains with fp32 weights and AdamW."""

    def __init__(self, device, sites):
        meter.switch(stored_bytes=1 << 16, memory_bytes=1 << 40, races=False)
        gc.disable()        # so a cycle that holds tensors shows as memory
        torch.autograd.set_multithreading_enabled(False)    # so this thread's clock has the hooks
        self._device, self._sites, self._peaks, self._host_s = device, sites, [], 0
        self._kept, self._error = [], None

    def build(self, kind, size, layers):
        """kind: ddp, fsdp, or megatron, which makes only the calls of its distributed optimizer."""
        self._before_bytes, self._optimizer = module.memory_allocated(), None
        if kind == "megatron":
            self._model = torch.empty(parameters(size, layers), device=self._device)
            self._kept.append(self._model)
            return
        self._model = model = _model(size, layers, self._device)
        for part in model.embedding, *model.layers:
            part.register_forward_hook(self._mark_backward)
        if kind == "fsdp":
            mesh = init_device_mesh("sim", (self._sites, dist.get_world_size() // self._sites),
                                    mesh_dim_names=("replicate", "shard"))
            for part in *model.layers, model:
                fully_shard(part, mesh=mesh if self._sites > 1 else mesh["shard"])
        else:       # with a list, the first step has the buckets of later ones
            self._model = torch.nn.parallel.DistributedDataParallel(
                model, init_sync=False, bucket_cap_mb_list=[25])
        self._optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        self._kept += [self._model, self._optimizer]

    def _mark_backward(self, _module, _inputs, output):
        output.register_hook(self._note_peak)

    def _note_peak(self, *_):
        self._peaks = self.peaks()
        module.reset_peak_memory_stats()

    def peaks(self):
        """Returns the most memory in this step, before each layer's backward pass and since."""
        if self._error:
            raise self._error
        return [*self._peaks, module.max_memory_allocated() - self._before_bytes]

    def backward(self):
        self._peaks = []
        module.reset_peak_memory_stats()
        if self._optimizer:
            self._model(None).backward()
        else:
            own = self._model.chunk(dist.get_world_size())[dist.get_rank()]
            dist.reduce_scatter_tensor(own, self._model)
            dist.all_gather_into_tensor(self._model, own)

    def begin_backward(self):
        def run():
            module.set_device(self._device)
            try:
                self.backward()
            except Exception as error:
                self._error = error
        threading.Thread(target=run, daemon=True).start()

    def step(self):
        self._host_s -= time.thread_time() - meter.thread_inside_cpu_s[threading.get_ident()]
        self.backward()
        if self._optimizer:
            self._optimizer.step()
            self._optimizer.zero_grad()
        self._host_s += time.thread_time() - meter.thread_inside_cpu_s[threading.get_ident()]

    def reading(self):
        """Returns all counts so far, and the CPU times without the simulator's.

        host_s is the program's thread. All other threads of Python count as one, because of the
        GIL. So do threads that have ended.
        """
        found, of_python = meter.counts.copy(), {each.native_id for each in threading.enumerate()}
        native = {f"thread:{thread}": cpu_s for thread, cpu_s in threads_cpu_s("self").items()
                  if thread not in of_python}
        inside_s = found["inside_cpu_s"] - meter.thread_inside_cpu_s[threading.get_ident()]
        found.update(native, host_s=self._host_s, python_s=(
            time.process_time() - time.thread_time() - sum(native.values()) - inside_s))
        if self._sites > 1:
            from viaduct.torchrun import rank
            found["link_bytes"] = rank.mail().sent_bytes
        return found


def _keeping(allocate):
    """Reuses freed pinned memory, as CUDA's allocator does. New pages would count as CPU time."""
    kept, lock = collections.defaultdict(list), threading.Lock()

    @meter.timed
    def pinned_like(like):
        size_bytes = 1 << (like.nbytes - 1).bit_length()
        with lock:
            block = next((each for each in kept[size_bytes]     # it and its storage's object
                          if torch._C._storage_Use_Count(each.untyped_storage()._cdata) <= 2), None)
            if block is None:
                block = allocate(torch.empty(size_bytes, dtype=torch.uint8, device="meta")).zero_()
                kept[size_bytes].append(block)
            return block[:like.nbytes].view(like.dtype).view(like.shape)
    return pinned_like


def serve(address):
    from viaduct.common.tensors import devices
    from viaduct.torchrun.gradients import meter as link_meter
    from viaduct.torchrun.gradients import models
    # Linux divides the cores among sessions. In one session, the ranks' idle threads would use up
    # its share of a busy machine. The leader of a group cannot begin a session.
    if os.getsid(0) != os.getpid():
        os.setpgid(0, os.getpgid(os.getppid()))
        os.setsid()
    link_meter.WATCHED_STEPS = models.CHECKED_STEPS = 0     # the checks of a run's first steps
    gather = nccl._gather       # like a real host, this one does not wait for a large collective
    nccl._gather = lambda group, call: [call] if call[1] is None else gather(group, call)
    devices.pinned_like = _keeping(devices.pinned_like)
    program = Program(processes.start(), sites=2)
    with Client(address) as orders:
        orders.send(dist.get_rank())
        while True:
            name, *arguments = orders.recv()
            orders.send(getattr(program, name)(*arguments))
