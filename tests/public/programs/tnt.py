"""TorchTNT. All ranks write their shards through fsspec, and rank 0 deletes those of old saves."""
from typing import Any

import torch
from points import POINTS
from torchtnt.framework.auto_unit import AutoUnit
from torchtnt.framework.callbacks.dcp_saver import DistributedCheckpointSaver
from torchtnt.framework.train import train
from torchtnt.utils import init_from_env


class Unit(AutoUnit):
    def compute_loss(self, state: Any, data: Any) -> Any:
        outputs = self.module(data[0])
        return torch.nn.functional.mse_loss(outputs, data[1]), outputs

    def configure_optimizers_and_lr_scheduler(self, module: torch.nn.Module) -> Any:
        return torch.optim.Adam(module.parameters(), 0.05), None


torch.manual_seed(0)
unit = Unit(module=torch.nn.Linear(4, 1), device=init_from_env(), strategy="ddp")
loader = torch.utils.data.DataLoader(POINTS, 2, sampler=torch.utils.data.DistributedSampler(POINTS))
saver = DistributedCheckpointSaver("out", save_every_n_epochs=1, keep_last_n_checkpoints=2)
saver.restore_from_latest("out", unit)
train(unit, loader, max_epochs=3, callbacks=[saver])
torch.distributed.destroy_process_group()
