"""A recipe of SpeechBrain. All ranks list the saves, rank 0 deletes, and all test the best one."""
from pathlib import Path
from typing import Any

import speechbrain as sb
import torch
from hyperpyyaml import load_hyperpyyaml
from points import POINTS


class Brain(sb.Brain):
    def compute_forward(self, batch: Any, stage: Any) -> torch.Tensor:
        return self.modules.model(batch[0])

    def compute_objectives(self, predictions: Any, batch: Any, stage: Any) -> torch.Tensor:
        return torch.nn.functional.mse_loss(predictions, batch[1])

    def on_stage_end(self, stage: Any, stage_loss: float, epoch: Any = None) -> None:
        if stage == sb.Stage.VALID:
            self.hparams.logger.log_stats({"epoch": epoch}, valid_stats={"loss": stage_loss})
            self.checkpointer.save_and_keep_only(meta={"loss": stage_loss}, min_keys=["loss"])


path, options, overrides = sb.parse_arguments()
sb.utils.distributed.ddp_init_group(options)
settings = load_hyperpyyaml(Path(path).read_text(), overrides)
# The log of the environment would run pip.
sb.create_experiment_directory("out", path, overrides, save_env_desc=False)
brain = Brain({"model": settings["model"]}, settings["optimizer"], settings, options,
              settings["checkpointer"])
brain.fit(settings["epochs"], POINTS, POINTS, train_loader_kwargs={"batch_size": 2})
loss = brain.evaluate(POINTS, min_key="loss")
torch.save(torch.tensor(loss), f"out/tested-{torch.distributed.get_rank()}.pt")
torch.distributed.destroy_process_group()
