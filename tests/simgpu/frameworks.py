"""Makes frameworks, which know devices by name, take the simulated one as a GPU."""
import os
import types

import torch


def for_accelerate(device):
    import accelerate
    os.environ["ACCELERATE_TORCH_DEVICE"] = str(device)
    accelerate.PartialState._prepare_backend = lambda *_: ("simnccl",
                                                           accelerate.DistributedType.MULTI_GPU)


def for_lightning():
    """The `accelerator` of its Trainer."""
    from lightning.pytorch.accelerators import CPUAccelerator

    class Simulated(CPUAccelerator):
        setup_device = staticmethod(torch.sim.set_device)

        @staticmethod
        def get_parallel_devices(devices):
            return [torch.device("sim", index) for index in range(devices)]
    return Simulated()


def for_torchtitan():
    torch.sim.memory_stats = lambda _: {}
    torch.sim.get_device_properties = lambda _: types.SimpleNamespace(total_memory=80 << 30)
