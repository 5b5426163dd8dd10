"""saves_beside.py SAVER RUN/ckpt [SAVE]: saves step 3 in the background, and dies at its copy."""
import glob
import os
import signal
import sys
import time

import torch
import torch.distributed as dist


def lightning():
    from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO

    class Slow(TorchCheckpointIO):
        def save_checkpoint(self, *arguments, **keywords):
            time.sleep(0.5)
            super().save_checkpoint(*arguments, **keywords)

    plugin = AsyncCheckpointIO(Slow())
    return (lambda state: dist.get_rank() or plugin.save_checkpoint(state, "out/step-3.ckpt"),
            lambda path, state: plugin.load_checkpoint(path))


def dcp():
    from torch.distributed import checkpoint

    group = dist.new_group()
    return (lambda state: checkpoint.async_save(state, checkpoint_id="out/step-3",
                                                process_group=group),
            lambda path, state: checkpoint.load(state, checkpoint_id=path) or state)


def torch_checkpointing():
    """torchtitan saves with it. Its process begins before the first step."""
    from torch_checkpointing import CheckpointManager
    from torch_checkpointing.storage.filesystem import LocalFileSystemStorageConfig

    storage = LocalFileSystemStorageConfig(use_direct_io=False)
    manager = CheckpointManager.Config(storage_config=storage).build()
    return lambda state: manager.save("out/step-3", state), manager.load


if __name__ == "__main__":
    dist.init_process_group("gloo")
    save, load = globals()[sys.argv[1]]()
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
    if sys.argv[3:]:
        print("loads step", int(load(sys.argv[3], {"step": torch.zeros(1)})["step"]), flush=True)
        dist.barrier()
        sys.exit()
    for step in range(1, 10_000):
        dist.all_reduce(torch.ones(1))
        optimizer.step()
        if step == 3:
            save({"step": torch.tensor([3.0])})
        if dist.get_rank() == 0 and len(glob.glob(f"{sys.argv[2]}/*/step-*")) == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.2)
