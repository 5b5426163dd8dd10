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


def _moment(trainer: Any) -> tuple[int, int]:
    return id(trainer), trainer.state.global_step


class TrlLogs:
    def __init__(self) -> None:
        self.trainers: weakref.WeakSet[Any] = weakref.WeakSet()     # whose metrics stay inside
        self.lacking: list[str] = []        # functions of this version of transformers
        self._newest: tuple[tuple[int, int], dict[str, float]] | None = None    # when, and means
        patches.wrap_all("transformers.trainer", {
            "transformers.trainer:Trainer.store_flos": self._store_flos,
            "transformers.trainer:Trainer.log": self._log}, self.lacking.append)

    def _store_flos(self, original: Original, trainer: Any) -> None:
        """Makes the sum, which crosses beside this function's gather, and so costs no wait.

        All ranks come here before each log of the training, also the last one. A subclass may
        let only some ranks reach log().
        """
        if trainer not in self.trainers:
            original(trainer)
            return
        lists = [trainer._metrics["train"].get(name, ()) for name in NAMES]
        sums = torch.tensor([[sum(each), len(each)] for each in lists], dtype=torch.float64,
                            device="cpu")
        work = dist.all_reduce(sums, async_op=True)
        original(trainer)
        work.wait()
        self._newest = _moment(trainer), {
            name: total / count for name, (total, count) in zip(NAMES, sums.tolist()) if count}

    def _log(self, original: Original, trainer: Any, logs: dict[str, float], *arguments: Any,
             **keywords: Any) -> Any:
        newest, self._newest = self._newest, None
        if newest and newest[0] == _moment(trainer):    # a save makes a sum too, and logs nothing
            means = newest[1]
            if TOKENS in means:     # each site has scaled its own count to all ranks
                trainer._total_train_tokens = round(means[TOKENS])
                means[TOKENS] = float(trainer._total_train_tokens)
            logs.update({name: mean for name, mean in means.items() if name in logs})
        return original(trainer, logs, *arguments, **keywords)
