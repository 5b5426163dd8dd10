"""The settings of a Trainer that cannot work over several sites."""
from __future__ import annotations

import transformers

from ...versions import TRANSFORMERS, older, upgrade
from ..adapt import OR_TORCHRUN
from ..world import world
from .collectives import check_accelerator

# The Trainer has no public way to go on inside an epoch, or to log the loss of other processes.
OVERRIDDEN = ("_run_epoch", "_finalize_training", "_maybe_log_save_evaluate", "_evaluate",
              "_save_checkpoint", "_save_optimizer_and_scheduler", "_load_best_model")
FOR_SOURCES = ("_get_num_items_in_batch", "_determine_best_metric")
OWN_LOOP = "Write the loop with viaduct.join."


def check_trainer(trainer: transformers.Trainer) -> None:
    version, args, kind = transformers.__version__, trainer.args, type(trainer)
    if older(version, TRANSFORMERS):
        raise RuntimeError(f"viaduct.adapt needs transformers {TRANSFORMERS} or newer; this is "
                           f"{version}. {upgrade('transformers', TRANSFORMERS)}." + OR_TORCHRUN)
    if not all(hasattr(trainer, name) for name in OVERRIDDEN + FOR_SOURCES * world().has_sources):
        raise RuntimeError(f"viaduct.adapt does not know the Trainer of transformers {version}. "
                           f"Install an earlier one. Or: {OWN_LOOP}" + OR_TORCHRUN)
    has_loop = any("_inner_training_loop" in vars(base) for base in kind.__mro__
                   if base is not transformers.Trainer)
    samples = any(hasattr(args, name) for name in ("num_generations", "num_ppo_epochs",
                                                   "missing_eos_penalty", "lmbda"))
    optimizer = str(getattr(args.optim, "value", args.optim))
    refusals = (
        (has_loop, f"{kind.__name__} has a training loop of its own. {OWN_LOOP}"),
        (samples, (f"{kind.__name__} generates its samples, and shares them through "
                   f"torch.distributed, which spans one site. {OWN_LOOP}")),
        (args.auto_find_batch_size, ("auto_find_batch_size would let each site choose its own "
                                     "batch size. Set per_device_train_batch_size instead.")),
        (args.n_gpu > 1, ("the Trainer would spread each batch over several GPUs. Give the site "
                          "one rank for each GPU.")),
        ("lomo" in optimizer or "layerwise" in optimizer,
         f"optim={optimizer!r} makes its step before the gradients are averaged. Choose another."),
        (getattr(args, "train_sampling_strategy", "") == "batch_rebalance",
         'train_sampling_strategy="batch_rebalance" needs fixed ranks. Use "group_by_length".'),
        (getattr(args, "enable_jit_checkpoint", False),
         "enable_jit_checkpoint would stop one site alone. Remove it: a run saves when it stops."),
        ((getattr(trainer.model, "tp_size", None) or 1) > 1,
         f"viaduct.adapt takes no model with tensor parallelism. {OWN_LOOP}"),
    )
    for applies, text in refusals:
        if applies:
            raise ValueError(text + OR_TORCHRUN)
    check_accelerator(trainer.accelerator)
