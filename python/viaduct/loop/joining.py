"""viaduct.join(model, state=...): which kind of Run this process gets."""
from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import torch

from ..common import settings
from ..versions import check_torch
from . import allocator
from .checks import late_export
from .run import Run

_joined = False


def join(model: torch.nn.Module, *, state: Mapping[str, object] | None = None,
         data_mesh: Any = None, broadcast_buffers: bool | None = None) -> Run:
    """See viaduct.join."""
    global _joined
    options = {"data_mesh": data_mesh, "broadcast_buffers": broadcast_buffers}
    phase = os.environ.get("VIADUCT_PHASE")
    if not phase and not os.environ.get("VIADUCT_RUN"):
        return Run(model, state, **options)
    if not os.environ.get("VIADUCT_LOOP"):
        raise ValueError("viaduct.join(model, state=...) needs the line `parallel: script` in the "
                         "spec, which makes each site one torch.distributed job. Add it.")
    check_torch(torch.__version__, on_gpu=torch.cuda.is_initialized())
    wishes = None
    if os.environ.get("VIADUCT_SHRINK"):
        from ..shrink.wishes import from_environment
        wishes = from_environment()
    if wishes and wishes.teacher:
        from ..shrink import runs
        return runs.join(model, state, options)
    if phase:
        from .phases import base
        return (base.export if phase == "export" else base.probe)(model, state, options)
    if _joined:
        raise RuntimeError("viaduct.join was called before in this script. Call it once, and name "
                           'further models there, as in state={"critic": critic}.')
    if os.environ.get("VIADUCT_EXPORT"):
        from ..compress.needs import check_packages
        check_packages()
    _joined = True
    allocator.keep_freed_memory(on_cpu=not torch.cuda.is_initialized())
    if wishes:
        from ..shrink.runs import FirstRun
        return FirstRun(model, state, settings=settings.from_environment(), **options)
    run = Run(model, state, settings=settings.from_environment(), **options)
    if os.environ.get("RANK") == "0" and (advice := late_export.advice()):
        run._parts.notices.tell("export_will_fail", advice)
    return run
