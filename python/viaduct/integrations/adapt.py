"""viaduct.adapt: finds the adapter for a framework's trainer."""
from __future__ import annotations

import functools
import importlib
import os
from typing import Any, TypeVar, cast

from ..loop.settings import refuse_sources

T = TypeVar("T")
# By the package and name of a base class: the module here whose adapt(trainer) changes it in place.
ADAPTERS = {("transformers", "Trainer"): "huggingface.trainer"}


def in_run() -> bool:
    """Whether a run, its export or its plan has started this process."""
    if os.environ.get("VIADUCT_LOOP"):
        return True
    if os.environ.get("VIADUCT_RUN") or os.environ.get("VIADUCT_PHASE"):
        raise ValueError("viaduct.adapt and viaduct.Accelerator need the line `parallel: script` "
                         "in the spec, which makes each site one torch.distributed job. Add it.")
    return False


def adapt(trainer: T, **export: Any) -> T:
    """Makes a Hugging Face or TRL trainer train over all sites. Outside a run it does nothing.

    trainer  an object, which is changed in place and returned, or a class
    export   what run.export takes, such as tokenizer=tokenizer
    """
    kind: Any = trainer if isinstance(trainer, type) else type(trainer)
    bases = [(base.__module__.partition(".")[0], base.__name__) for base in kind.__mro__]
    module = next((ADAPTERS[base] for base in bases if base in ADAPTERS), None)
    if module is None:
        known = " or ".join(".".join(base) for base in ADAPTERS)
        raise TypeError(f"viaduct.adapt takes a {known}, not {kind.__name__}. For Accelerate, "
                        "use viaduct.Accelerator. For a loop of your own, use viaduct.join.")
    if not in_run():
        return trainer
    if any(package == "trl" for package, _ in bases):
        refuse_sources()        # its constructor reads and prepares the training set
    change = importlib.import_module(f"{__package__}.{module}").adapt
    if isinstance(trainer, type):
        return cast(T, _subclass(kind, change, export))
    change(trainer, **export)
    return trainer


def _subclass(kind: Any, change: Any, export: dict[str, Any]) -> type:
    @functools.wraps(kind.__init__)
    def init(self: Any, *args: Any, **options: Any) -> None:
        kind.__init__(self, *args, **options)
        change(self, **export)

    return type(kind.__name__, (kind,), {"__init__": init})


def mix_in(mixin: type, target: Any) -> None:
    """Makes an object one of a subclass in which the methods of `mixin` come first."""
    if not isinstance(target, mixin):
        target.__class__ = type(type(target).__name__, (mixin, type(target)), {})
