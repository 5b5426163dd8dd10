"""Viaduct: one PyTorch model, trained over several sites at once.

    run = viaduct.join(model, optimizer, samples=len(data))
    for x, y in run.loader(data, batch_size=8):
        loss = loss_of(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    run.leave()

`viaduct run job.yaml` starts the script on every machine; `python train.py` runs it alone.
"""
from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Optional

from .errors import ViaductError
from .spare_guard import release as _release_guard

if TYPE_CHECKING:
    import torch

    from .huggingface import TrainerCallback

__version__ = "0.2.0"
__all__ = ["TrainerCallback", "ViaductError", "__version__", "join", "mesh"]

if os.environ.get("VIADUCT_RUN"):
    from .loader import seed_all

    # The ranks' scripts build the model before they join, and must all get the same first weights.
    seed_all(int(os.environ.get("VIADUCT_SEED", 1)))
if os.environ.get("VIADUCT_LOOP"):
    from .rendezvous import prepare as _prepare_rendezvous

    _prepare_rendezvous()


def join(model: "torch.nn.Module", optimizer: Any, samples: int, every: Optional[int] = None,
         epochs: int = 1, **options: Any) -> Any:
    """Enters the run that this process belongs to; started by hand, the script trains alone.

    model        any nn.Module, also compiled; its parameters and buffers are trained in place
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
        from . import export
        export.check_packages()
    from .run import Run
    if Run.entered:
        raise RuntimeError("viaduct.join was called before in this script. Call it once: one run "
                           "trains one model. For several epochs, use run.epochs().")
    return Run(model, optimizer, samples, **options)


def mesh() -> Any:
    """The ranks that hold this rank's model together, as a DeviceMesh with the dimensions "shard"
    and "tensor". `parallel` in the spec says how many they are; alone both have size 1.

        fully_shard(model, mesh=viaduct.mesh()["shard"])
    """
    from .parallel import mesh as made
    return made()


def __getattr__(name: str) -> Any:
    if name == "TrainerCallback":       # needs transformers
        from .huggingface import TrainerCallback
        return TrainerCallback
    raise AttributeError(f"module 'viaduct' has no attribute '{name}'")
