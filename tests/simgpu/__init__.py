"""A simulated GPU. The import makes "sim" the accelerator of this process.

`import simgpu` gives PyTorch the devices `sim:0` to `sim:7`, and `torch.sim` with the names of
`torch.cuda`. Viaduct runs on them without a patch. The first import compiles `backend.cpp` into
`build/simgpu`.

The import changes the whole process, so only the tests of this folder may make it. Call
`backward()` only inside `ranks`, because autograd's threads forbid a later fork. The script of a
whole run calls `simgpu.start()`; see `own_job.py`.

What it shows:

- The host cannot touch device memory, and fresh memory holds NaN. The backend `simnccl` refuses
  host tensors.
- As NCCL does in PyTorch 2.16, `simnccl` binds each group to the device `LOCAL_RANK`. So a device
  mesh takes `split_group`.
- A non-blocking copy with pinned memory, or a collective, lands only after a wait for it. A missing
  wait thus gives wrong data.
- `simgpu.Race` is raised if two streams use the same bytes without an order. It is also raised if
  memory is freed, changed or unregistered under a copy.
- `Race` is raised if a thread that serves the link calls a collective, because NCCL needs the same
  order on all ranks.
- `simgpu.opened()` has the devices on which CUDA would have made a context. A wait for an event
  from inside `torch.sim.graph()` fails.
- A division by a number multiplies by its reciprocal, as CUDA's does. The order of a collective's
  sum depends on the element's position.

What it does not show:

- Kernels are the CPU's, with the CPU's rounding. Each operator counts as one launch, even a sort.
- It has no time, no fragmentation, and no memory for NCCL or the workspaces of kernels.
- A collective blocks until all ranks have called it, except an all-reduce without storage. So do
  `send` and `recv`, or the end of their batch. There is no watchdog.
- Code that asks for `is_cuda` or `torch.cuda` takes its path for CPUs, also inside PyTorch.
- `Module.to` makes new parameters. So move a model before you tie its weights, shard it or make its
  optimizer.
- `torch.compile` and sparse tensors have not run on it.
"""
import torch

from . import llama, module, nccl, operators
from .meter import counted, counts, switch, switched
from .module import opened
from .order import Race
from .processes import pretend, ranks, start

__all__ = ["DEVICE", "Race", "counted", "counts", "llama", "opened", "pretend", "ranks", "start",
           "switch", "switched"]
DEVICE = torch.device("sim", 0)

torch._register_device_module("sim", module)
torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
torch._C._sim_hasPrimaryContext = lambda index: index in opened()
operators.install()
nccl.install()
