"""litgpt's own command, with FSDP 1 on CPUs and with random tokens."""
from typing import Any

import litgpt.pretrain
import torch
from lightning.fabric.strategies import FSDPStrategy
from litgpt.__main__ import main
from litgpt.data import DataModule
from torch.distributed.fsdp import FullyShardedDataParallel


class Strategy(FSDPStrategy):
    """Fabric refuses its own class on CPUs. Hybrid sharding would find one device in each node."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**{**options, "sharding_strategy": "FULL_SHARD"})

    def setup_module(self, module: torch.nn.Module) -> Any:
        return FullyShardedDataParallel(module, device_id=self.root_device, **self._fsdp_kwargs)


class Tokens(DataModule):
    def train_dataloader(self) -> Any:
        rows: Any = torch.randint(32, (96, 9), generator=torch.Generator().manual_seed(0))
        return torch.utils.data.DataLoader(rows, batch_size=2)

    val_dataloader = train_dataloader


litgpt.pretrain.FSDPStrategy = Strategy
litgpt.pretrain.TinyLlama = Tokens
main()
