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
from typing import TYPE_CHECKING, Any, Mapping, Optional, overload

# A forked rank runs this file again, and finds the subpackage loaded but not bound to its name.
from . import adapter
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

    from .huggingface import TrainerCallback
    from .integrations.huggingface.accelerator import Accelerator
    from .integrations.lightning.strategy import strategy as LightningStrategy
    from .loop.run import Run
    from .loop.data.shard_formats import Shards
    from .loop.source_set import Sources

__version__ = "0.6.0"
__all__ = ["Accelerator", "LightningStrategy", "Run", "Shards", "Sources", "TrainerCallback",
           "ViaductError", "__version__", "adapt", "adapter", "join", "may_read", "mesh",
           "rank", "torchtitan", "world_size"]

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
elif os.environ.get("VIADUCT_RUN") and not _UNCHANGED:
    from .loader import seed_all

    # The ranks' scripts build the model before they join, and must all get the same first weights.
    seed_all(int(os.environ.get("VIADUCT_SEED", 1)))
if os.environ.get("VIADUCT_LOOP") and not _UNCHANGED:
    from .loop.planned import trains_across as _trains_across
    from .rendezvous import prepare as _prepare_rendezvous

    _prepare_rendezvous()
    if _trains_across():
        from .loop.checks.site_only import watch as _watch_site_only

        _watch_site_only()
if os.environ.get("VIADUCT_REHEARSAL") and not _UNCHANGED:
    from .loop.checks.torchrun_trace import trace as _trace_updates

    _trace_updates()


@overload
def join(model: "torch.nn.Module", *, state: Optional[Mapping[str, object]] = None,
         data_mesh: Optional[DeviceMesh] = None,
         broadcast_buffers: Optional[bool] = None) -> "Run": ...
@overload
def join(model: "torch.nn.Module", optimizer: torch.optim.Optimizer, samples: int,
         every: Optional[int] = None, epochs: int = 1, **options: object) -> Any: ...
def join(model: "torch.nn.Module", optimizer: Optional[torch.optim.Optimizer] = None,
         samples: Optional[int] = None, every: Optional[int] = None, epochs: int = 1,
         **options: Any) -> Any:
    """Enters the run that this process belongs to. Started by hand, the script trains alone.

    A script with its own loop gives `model` and these keywords. `state` names all else that a
    restart must restore: optimizers, schedules, other modules, anything with `state_dict()`, and
    dicts of the script's own values. `data_mesh` is for tensor or pipeline parallelism: the 1-D
    mesh over which samples differ. `broadcast_buffers` says whether all ranks take the first rank's
    buffers; by default, as DDP would.

    With `optimizer` and `samples`, the run has lanes, and the parameter servers run the optimizer.

    Args:
        model: Any module: bare, compiled, in DDP or FSDP2, or this rank's stage of a pipeline.
        optimizer: With lanes: AdamW, Adam or SGD. Groups, rates and schedules stay the script's.
        samples: With lanes: the length of the data set.
        every: With lanes: 1 is synchronous training. With N, each lane makes up to N local steps,
            with any optimizer. By default, `sync.between` of the spec decides.
        epochs: With lanes: the passes over the data when the script runs alone.
        **options: The three keywords above, or those for lanes. `outer_lr` (0.7) and
            `outer_momentum` (0.6) apply the mean change of local steps. `ema` is a module that the
            script changes at each step, and that the run keeps through restarts.
            `ignore_frozen_params` keeps frozen parameters out of the run and its checkpoints, so
            each process must load them. `state_bytes` (4096) is the room for the state of
            schedules.

    Returns:
        A `viaduct.Run`. With lanes, the run of the earlier interface.

    Example:
        ```python
        run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule})
        ```
    """
    if _UNCHANGED:
        from .world.entry.start import refuse_join
        refuse_join()
    _release_guard()
    if optimizer is None and samples is None:
        from .loop.joining import join as join_loop
        if every is not None or epochs != 1:
            raise TypeError("viaduct.join: every= and epochs= need optimizer and samples. Set "
                            "sync.between.every in the spec, and loop with run.epochs(N).")
        return join_loop(model, **options)
    if samples is None or os.environ.get("VIADUCT_LOOP"):
        raise TypeError('viaduct.join: call join(model, state={"optimizer": optimizer}) with '
                        "`parallel: script` in the spec, or join(model, optimizer, samples=N) "
                        "without that key.")
    if every is not None:
        options["every"] = every
    phase = os.environ.get("VIADUCT_PHASE")
    if phase == "export":
        from . import export
        return export.join(model, optimizer, samples, **options)
    if phase == "probe":
        from .probe import Probe
        return Probe(model, optimizer, samples, **options)
    if not os.environ.get("VIADUCT_RUN"):
        from .alone import Alone
        return Alone(model, samples, epochs)
    import torch

    from .versions import check_torch
    check_torch(torch.__version__, on_gpu=torch.cuda.is_initialized())
    if os.environ.get("VIADUCT_EXPORT"):
        from .compress.needs import check_packages
        check_packages()
    from .run import Run
    if Run.entered:
        raise RuntimeError("viaduct.join was called before in this script. Call it once: one run "
                           "trains one model. For several epochs, use run.epochs().")
    run = Run(model, optimizer, samples, **options)
    run._check_epochs(epochs)
    return run


def mesh() -> DeviceMesh:
    """Gives the ranks that hold this rank's model together, in a run with lanes.

    With `parallel: torchrun` it gives all ranks instead, for `fully_shard(model, mesh=...)`. The
    dimension "replicate" counts the sites, which must be equal, and "shard" a site's ranks.

    Returns:
        A mesh with the dimensions "shard" and "tensor". `parallel` in the spec sets their sizes.
            Alone, both have size 1.

    Example:
        ```python
        fully_shard(model, mesh=viaduct.mesh()["shard"])
        ```
    """
    if _UNCHANGED:
        from .world.gradients.mesh import over_sites
        return over_sites()
    from .parallel import mesh as made
    return made()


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
    if name == "TrainerCallback":       # needs transformers
        from .huggingface import TrainerCallback
        return TrainerCallback
    if f"{__name__}.{name}" in sys.modules:     # the spare process has imported it
        return sys.modules[f"{__name__}.{name}"]
    raise AttributeError(f"module 'viaduct' has no attribute '{name}'")
