"""The command `yolo` of ultralytics, which by itself has several ranks only on GPUs."""
import os
from typing import Any

import torch
from ultralytics.cfg import entrypoint
from ultralytics.engine import validator
from ultralytics.models.yolo import detect
from ultralytics.nn.autobackend import AutoBackend


class Trainer(detect.DetectionTrainer):
    def train(self) -> None:
        self.world_size = int(os.environ["WORLD_SIZE"])
        super().train()

    def _setup_ddp(self) -> None:
        torch.distributed.init_process_group("gloo")


class Replicas(torch.nn.parallel.DistributedDataParallel):
    def __init__(self, module: torch.nn.Module, device_ids: Any, **options: Any) -> None:
        super().__init__(module, **options)


detect.DetectionTrainer = Trainer
torch.nn.parallel.DistributedDataParallel = Replicas
torch.cuda.current_device = lambda: 0
validator.AutoBackend = lambda device, **options: AutoBackend(device=torch.device("cpu"), **options)
entrypoint()
