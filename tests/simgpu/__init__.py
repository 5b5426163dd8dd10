"""A simulated GPU: see README.md. The import makes "sim" the accelerator of this process."""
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
