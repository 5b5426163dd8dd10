"""Lists the calls of frameworks that stay inside the site by default.

A caller counts only with a source that has been read for this purpose. Its results must feed no
branch, and no gradient other than through the count of tokens. So GRPO's rewards are not here.

A rank gives no vote if it has a signal handler that cannot wait for a common step. Only the call
then keeps the sites in one step for a save. If Lightning validates by time, its calls keep crossing
too, because each rank then reads its own clock.
"""
from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

import torch

from ... import signals
from .. import callers
from . import origins
from .origins import source_digest

SIGTERM, TOKENS, METRICS = "sigterm", "tokens", "metrics"       # of sync.between.keep_global


def means(rows: torch.Tensor, places: int) -> torch.Tensor:
    """Gives each place the mean of the rows. Integers get the nearest sum."""
    if rows.is_floating_point():
        return rows.mean(0).expand(places, -1).contiguous()
    total = (2 * places * rows.sum(0) + len(rows)) // (2 * len(rows))
    return ((total + torch.arange(places, device="cpu")[:, None]) // places).to(rows.dtype)


def counts(rows: torch.Tensor, places: int) -> torch.Tensor:
    """Fills as means() does. A site without any token must not divide 0 by 0."""
    return means(rows, places) if rows.any() else rows.new_ones(places, rows.shape[1])


class Known(NamedTuple):
    kind: str
    sources: tuple[str, ...]    # by source_digest()
    within: str = ""    # a function that only the training calls
    fill: Callable[[torch.Tensor, int], torch.Tensor] | None = None
    is_void: bool = False

    @property
    def word(self) -> str:
        """Names the row in a vote. Sites may have different sources of one row."""
        return self.sources[0]


# Lightning 2.5.2 to 2.6.6. Its handler of SIGTERM makes a broadcast too, which can meet another
# call if the ranks have not halted for it. It is needless, because each rank gets the signal.
_FLAG = Known(SIGTERM, ("d878e16f3fac48b4", "19b875e7a1e4ae51"))
CALLERS = {
    **{(f"{package}.{module}", function): _FLAG._replace(is_void=is_void)
       for package in ("lightning.pytorch", "pytorch_lightning") for module, function, is_void in (
           ("loops.training_epoch_loop", "_broadcast_sigterm_tensor", False),
           ("trainer.connectors.signal_connector", "_sigterm_notifier_fn", True))},
    # transformers 4.57.6, 5.3.0, 5.10.4 and 5.15.1, 5.20.2, and 5.24.1 and 5.27.1
    ("transformers.trainer", "_get_num_items_in_batch"): Known(TOKENS, (
        "0ce0293035797fd4", "213870a14dc7f0e1", "80f7b60b694e422a", "76a7b138e53d9e11",
        "64f8c760b3f83135"), "get_batch_samples", counts),
    # TRL 1.0.0, 1.5.1, 1.10.0, 1.14.2, 1.17.1, 1.20.0 and 1.21.0
    ("trl.trainer.sft_trainer", "compute_loss"): Known(METRICS, (
        "9526e266b44f60db", "1375ebf75d7984f3", "895ac0f3e7e00a21", "9ff5cf4fdfe86cf2",
        "6e4a8d31038430e5", "094d1ebd1be81fd5", "471f649b58bc1d83"), "training_step", means),
    ("trl.trainer.dpo_trainer", "_compute_loss"): Known(METRICS, (
        "46d2a40e8ad5703b", "73bba9d3ab9efed4", "0905b7e4f3fb652f", "8471b03d5c8b8526",
        "c799a87011ee8ef7", "7c90ca42511ebd9d", "9bd01172e1e2e4d4"), "training_step", means)}


def present() -> tuple[Known, Any] | None:
    """Returns the row for the call that this thread is making, and the trainer that makes it."""
    frame = callers.nearest()
    known = CALLERS.get((frame.f_globals.get("__name__", ""), frame.f_code.co_name))
    if not known or source_digest(frame.f_code) not in known.sources:
        return None
    if known.within and all(each.f_code.co_name != known.within for each in callers.frames()):
        return None
    owner = frame.f_locals["self"]
    return known, owner.trainer if known.kind == SIGTERM else owner


def unheld_signal(inside: Sequence[str]) -> str:
    """Names a signal that would reach the program at once, or returns nothing.

    inside: sync.between.keep_inside. An entry for this caller says that no handler saves.
    """
    name = signals.unheld()
    return "" if name and origins.present().is_among(inside) else name


def obstacle(trainer: Any, inside: Sequence[str]) -> str:
    """Says why only the present call keeps this rank in step with the others, if that is so."""
    if getattr(trainer, "_val_check_time_interval", None) is not None:
        return "val_check_interval is a time"       # each rank of Lightning reads its own clock
    name = unheld_signal(inside)
    return name and f"the program handles {name}, so {origins.present().function} keeps it in step"


def training_of(known: Known, trainer: Any) -> object:
    """Returns an object that each call of train() or fit() makes anew."""
    return trainer._signal_connector._original_handlers if known.kind == SIGTERM else trainer.state
