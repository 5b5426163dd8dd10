"""Gives TRL's logs the training metrics of all sites, although their gathers stay inside.

Otherwise a callback that stops at some accuracy, or at a number of tokens, would stop one site.
"""
from __future__ import annotations

import weakref
from typing import Any, Callable

import torch
import torch.distributed as dist

from .... import patches

TOKENS = "num_tokens"
# A fixed list, because a subclass may add other names at some ranks only.
NAMES = (TOKENS, "entropy", "mean_token_accuracy", "aux_loss", "logits/chosen", "logits/rejected",
         "rewards/chosen", "rewards/rejected", "rewards/accuracies", "rewards/margins",
         "logps/chosen", "logps/rejected")
Original = Callable[..., Any]


class TrlLogs:
    def __init__(self) -> None:
        self.trainers: weakref.WeakSet[Any] = weakref.WeakSet()     # whose metrics stay inside
        self.lacking: list[str] = []        # functions of this version of transformers
        self._sum: tuple[torch.Tensor, dist.Work] | None = None
        patches.wrap_all("transformers.trainer", {
            "transformers.trainer:Trainer._maybe_log_save_evaluate": self._after_step,
            "transformers.trainer:Trainer.log": self._log}, self.lacking.append)

    def _after_step(self, original: Original, trainer: Any, *arguments: Any,
                    **keywords: Any) -> Any:
        """Begins the sum. It crosses beside the Trainer's gather of the loss, and costs no wait."""
        if (trainer in self.trainers and trainer.control.should_log
                and trainer.state.global_step > trainer._globalstep_last_logged):
            lists = [trainer._metrics["train"].get(name, ()) for name in NAMES]
            sums = torch.tensor([[sum(each), len(each)] for each in lists], dtype=torch.float64,
                                device="cpu")
            self._sum = sums, dist.all_reduce(sums, async_op=True)
        try:
            return original(trainer, *arguments, **keywords)
        finally:
            self._sum = None

    def _log(self, original: Original, trainer: Any, logs: dict[str, float], *arguments: Any,
             **keywords: Any) -> Any:
        if self._sum:
            (sums, work), self._sum = self._sum, None
            work.wait()
            means = {name: total / count
                     for name, (total, count) in zip(NAMES, sums.tolist()) if count}
            if TOKENS in means:     # each site has scaled its own count to all ranks
                trainer._total_train_tokens = round(means[TOKENS])
                means[TOKENS] = float(trainer._total_train_tokens)
            logs.update({name: mean for name, mean in means.items() if name in logs})
        return original(trainer, logs, *arguments, **keywords)
