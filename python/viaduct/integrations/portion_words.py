"""Each framework's words in the advice for unequal sites. An empty word rules that advice out."""
from __future__ import annotations

from typing import Any


def _words(size: str, count: str, caution: str = "") -> dict[str, str]:
    return {"the loader's batch_size": size, "the number of batches per run.average()": count,
            " Do not compute the count of run.steps from len(loader).": caution}


def of_accelerator(accelerator: Any) -> dict[str, str]:
    return _words("" if accelerator.split_batches else "the DataLoader's batch_size",
                  "the Accelerator's gradient_accumulation_steps",
                  " Count evaluations and limits in optimizer steps, equal at all sites.")


def of_trainer(trainer: Any) -> dict[str, str]:
    """All sites need one order of the samples, and these samplers derive it from the batch."""
    args = trainer.args
    if (getattr(args, "train_sampling_strategy", "") == "group_by_length"
            or not trainer._get_train_sampler.__module__.startswith("transformers.")):
        return _words("", "")
    return _words("" if trainer.accelerator.split_batches else "per_device_train_batch_size",
                  "gradient_accumulation_steps",
                  " Give logging_steps, eval_steps and save_steps as whole numbers.")


def of_lightning(trainer: Any) -> dict[str, str]:
    """Its limits count batches, which sites with their own accumulation reach in other steps."""
    is_free = (trainer.lightning_module.automatic_optimization
               and all(isinstance(each, float) and each == 1
                       for each in (trainer.val_check_interval, trainer.limit_train_batches))
               and not any(hasattr(each, "get_accumulate_grad_batches")
                           for each in trainer.callbacks))
    return _words("the training DataLoader's batch_size",
                  "accumulate_grad_batches" if is_free else "")
