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
from typing import TYPE_CHECKING, Any, Mapping, Optional, overload

from .ending import listen as _listen_for_end
from .errors import ViaductError
from .integrations.adapt import adapt
from .loop.settings import may_read
from .spare.guard import release as _release_guard

if TYPE_CHECKING:
    import torch

    from .huggingface import TrainerCallback
    from .integrations.huggingface.accelerator import Accelerator
    from .integrations.lightning.strategy import strategy as LightningStrategy
    from .loop.run import Run
    from .loop.data.shard_formats import Shards
    from .loop.source_set import Sources

__version__ = "0.2.0"
__all__ = ["Accelerator", "LightningStrategy", "Run", "Shards", "Sources", "TrainerCallback",
           "ViaductError", "__version__", "adapt", "join", "may_read", "mesh", "torchtitan"]

if os.environ.get("VIADUCT_RUN") and not os.environ.get("VIADUCT_PHASE"):
    _listen_for_end()
    if os.environ.get("VIADUCT_SHRINK"):
        from .shrink.wishes import mark_phase as _mark_phase

        _mark_phase()
if os.environ.get("VIADUCT_LOOP"):
    from .loop.seeds import seed_alike

    seed_alike(int(os.environ.get("VIADUCT_SEED", 1)))
elif os.environ.get("VIADUCT_RUN"):
    from .loader import seed_all

    # The ranks' scripts build the model before they join, and must all get the same first weights.
    seed_all(int(os.environ.get("VIADUCT_SEED", 1)))
if os.environ.get("VIADUCT_LOOP"):
    from .rendezvous import prepare as _prepare_rendezvous

    _prepare_rendezvous()


@overload
def join(model: "torch.nn.Module", *, state: Optional[Mapping[str, Any]] = None,
         data_mesh: Any = None, broadcast_buffers: Optional[bool] = None) -> "Run": ...
@overload
def join(model: "torch.nn.Module", optimizer: Any, samples: int, every: Optional[int] = None,
         epochs: int = 1, **options: Any) -> Any: ...
def join(model: "torch.nn.Module", optimizer: Any = None, samples: Any = None,
         every: Optional[int] = None, epochs: int = 1, **options: Any) -> Any:
    """Enters the run that this process belongs to; started by hand, the script trains alone.

    model              any nn.Module: bare, compiled, in DDP or FSDP2, or this rank's stage
    state              by name, all else that a restart must restore: optimizers, schedules, other
                       modules, anything with state_dict(), and dicts of the script's own values
    data_mesh          with tensor or pipeline parallelism: the 1-D mesh over which samples differ
    broadcast_buffers  whether all ranks take the first rank's buffers; by default, as DDP would

    With `optimizer` and `samples`, the parameter servers run the optimizer instead:

    optimizer    torch.optim.AdamW, Adam or SGD; groups, rates and schedules stay the script's
    samples      length of the data set
    every        1: exact synchronous training. N: each lane makes up to N steps by itself, with
                 any optimizer, and then the sites exchange what changed. Default: what
                 sync.between of the spec says
    outer_lr, outer_momentum  with local steps: how the mean change is applied; 0.7 and 0.6
    epochs       passes over the data when the script runs alone (a run's spec says its own)
    ema          a module whose tensors the script changes at each step, as an AveragedModel: the
                 run keeps them through restarts
    ignore_frozen_params  the run holds trained parameters only, as of a LoRA model. Every process
                 loads the same frozen ones itself; checkpoints are without them
    state_bytes  room for the state of learning rate schedules, where 4096 are too few
    """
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


def mesh() -> Any:
    """The ranks that hold this rank's model together, as a DeviceMesh with the dimensions "shard"
    and "tensor". `parallel` in the spec says how many they are; alone both have size 1.

        fully_shard(model, mesh=viaduct.mesh()["shard"])
    """
    from .parallel import mesh as made
    return made()


def torchtitan(config: Any) -> Any:
    """Makes a recipe of torchtitan train in the run: `return viaduct.torchtitan(config)`."""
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
    raise AttributeError(f"module 'viaduct' has no attribute '{name}'")
