"""mmengine's Runner. The ranks collect each validation through files, and rank 0 rotates saves."""
import argparse
from typing import Any

import torch
from mmengine.evaluator import BaseMetric
from mmengine.model import BaseModel, MMDistributedDataParallel
from mmengine.runner import Runner
from points import POINTS


class Model(BaseModel):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, inputs: Any, targets: Any, mode: str) -> Any:
        errors = (self.layer(inputs) - targets).square()
        return {"loss": errors.mean()} if mode == "loss" else errors.flatten().tolist()


class Loss(BaseMetric):
    def process(self, data_batch: Any, data_samples: Any) -> None:
        self.results += data_samples

    def compute_metrics(self, results: Any) -> Any:
        return {"loss": sum(results) / len(results)}


parser = argparse.ArgumentParser()
parser.add_argument("--collect-dir")
parser.add_argument("--resume", action="store_true")
arguments = parser.parse_args()
# The Runner makes the group and the wrapper only for GPUs.
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
loader = {"dataset": POINTS, "batch_size": 2, "sampler": {"type": "DefaultSampler"},
          "collate_fn": {"type": "default_collate"}}
Runner(
    MMDistributedDataParallel(module=Model()), "out", launcher="pytorch", resume=arguments.resume,
    randomness={"seed": 0}, optim_wrapper={"optimizer": {"type": "Adam", "lr": 0.05}},
    train_dataloader=loader, train_cfg={"by_epoch": True, "max_epochs": 3},
    val_dataloader=loader, val_cfg={},
    val_evaluator=[Loss(prefix="val", collect_dir=arguments.collect_dir)],
    default_hooks={"checkpoint": {"type": "CheckpointHook", "interval": 1, "max_keep_ckpts": 2,
                                  "save_best": "val/loss"}}).train()
torch.distributed.destroy_process_group()
