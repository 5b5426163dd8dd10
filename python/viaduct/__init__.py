"""Viaduct: one PyTorch model, trained over several sites at once.

    run = viaduct.join(model, state={"optimizer": optimizer})
    loader = run.loader(data, batch_size=32, shuffle=True)
    for epoch in run.epochs(3):
        for x, y in loader:
            loss_of(model(x), y).backward()
            run.average()
            optimizer.step()
            optimizer.zero_grad()
    run.leave()

`viaduct run job.yaml` starts the script on every machine; `python train.py` runs it alone.
"""
from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any, Mapping, Optional

# A forked rank runs this file again, and finds the subpackage loaded but not bound to its name.
from . import adapter
from . import removed as _removed
from .common.settings import is_torchrun as _is_torchrun
from .console import guard as _guard_console
from .ending import listen as _listen_for_end
from .errors import ViaductError
from .integrations.adapt import adapt
from .loop.planned import rank, world_size
from .loop.settings import may_read
from .spare.guard import release as _release_guard

if TYPE_CHECKING:
    import torch
    from torch.distributed.device_mesh import DeviceMesh
    from torchtitan.trainer import Trainer as TitanTrainer

    from .integrations.huggingface.accelerator import Accelerator
    from .integrations.lightning.strategy import strategy as LightningStrategy
    from .loop.run import Run
    from .loop.data.shard_formats import Shards
    from .loop.source_set import Sources

__version__ = "0.6.0"
__all__ = ["Accelerator", "LightningStrategy", "Run", "Shards", "Sources", "ViaductError",
           "__version__", "adapt", "adapter", "join", "may_read", "mesh", "rank", "torchtitan",
           "world_size"]

if os.environ.get("VIADUCT_PHASE") == "export":     # `viaduct export` shows all that it prints
    _guard_console()
# With `parallel: torchrun` the import changes nothing: no seeds, no signal handler, no store.
_UNCHANGED = _is_torchrun()
if os.environ.get("VIADUCT_RUN") and not os.environ.get("VIADUCT_PHASE") and not _UNCHANGED:
    _listen_for_end()
    if os.environ.get("VIADUCT_SHRINK"):
        from .shrink.wishes import mark_phase as _mark_phase

        _mark_phase()
if os.environ.get("VIADUCT_LOOP") and not _UNCHANGED:
    from .loop.seeds import seed_alike

    seed_alike(int(os.environ.get("VIADUCT_SEED", 1)))
    from .loop.planned import trains_across as _trains_across
    from .rendezvous import prepare as _prepare_rendezvous

    _prepare_rendezvous()
    if _trains_across():
        from .loop.checks.site_only import watch as _watch_site_only

        _watch_site_only()
if os.environ.get("VIADUCT_REHEARSAL") and not _UNCHANGED:
    from .loop.checks.torchrun_trace import trace as _trace_updates

    _trace_updates()


@_removed.refuses_earlier_call
def join(model: "torch.nn.Module", *, state: Optional[Mapping[str, object]] = None,
         data_mesh: Optional[DeviceMesh] = None,
         broadcast_buffers: Optional[bool] = None) -> "Run":
    """Enters the run that this process belongs to. Started by hand, the script trains alone.

    Args:
        model: Any module: bare, compiled, in DDP or FSDP2, or this rank's stage of a pipeline.
        state: All else that a restart must restore: optimizers, schedules, other modules, anything
            with `state_dict()`, and dicts of the script's own values.
        data_mesh: For tensor or pipeline parallelism: the 1-D mesh over which samples differ.
        broadcast_buffers: Whether all ranks take the first rank's buffers; by default, as DDP
            would.

    Returns:
        This process's part in the run.

    Example:
        ```python
        run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule})
        ```
    """
    if _UNCHANGED:
        from .torchrun.entry.start import refuse_join
        refuse_join()
    _release_guard()
    from .loop.joining import join as join_loop
    return join_loop(model, state=state, data_mesh=data_mesh, broadcast_buffers=broadcast_buffers)


def mesh() -> DeviceMesh:
    """Gives all ranks of `torch.distributed`, for `fully_shard(model, mesh=...)`.

    Returns:
        A mesh whose dimension "replicate" counts the sites, which must be equal, and whose
            dimension "shard" counts a site's ranks. Without `parallel: torchrun`, it has one site.

    Example:
        ```python
        fully_shard(model, mesh=viaduct.mesh())
        ```
    """
    from .torchrun.gradients.mesh import over_sites
    return over_sites()


def torchtitan(config: TitanTrainer.Config) -> TitanTrainer.Config:
    """Makes a recipe of torchtitan train over all sites.

    Args:
        config: The recipe of torchtitan's own `Trainer`.

    Returns:
        The same recipe, for a subclass of that `Trainer` which joins the run.

    Example:
        ```python
        def my_recipe():
            return viaduct.torchtitan(llama3_8b())
        ```
    """
    from .integrations.torchtitan.trainer import adapt
    return adapt(config)


def __getattr__(name: str) -> Any:
    if name == "Run":
        from .loop.run import Run
        return Run
    if name == "Accelerator":           # needs accelerate
        from .integrations.huggingface.accelerator import Accelerator
        return Accelerator
    if name == "LightningStrategy":
        from .integrations.lightning.strategy import strategy
        return strategy
    if name == "Shards":
        from .loop.data.shard_formats import Shards
        return Shards
    if name == "Sources":
        from .loop.source_set import Sources
        return Sources
    if name == "TrainerCallback":
        raise ImportError(_removed.CALLBACK)
    if f"{__name__}.{name}" in sys.modules:     # the spare process has imported it
        return sys.modules[f"{__name__}.{name}"]
    raise AttributeError(f"module 'viaduct' has no attribute '{name}'")
