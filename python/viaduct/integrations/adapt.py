"""viaduct.adapt: finds the adapter for a framework's trainer."""
from __future__ import annotations

import contextlib
import dis
import functools
import importlib
import os
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, TypeVar, cast

from ..adapter import SourceError, launch

T = TypeVar("T")
# By the package and name of a base class: the module here whose adapt(trainer) changes it in place.
ADAPTERS = {("transformers", "Trainer"): "huggingface.trainer"}
# The end of each refusal, except for data.sources, which that mode refuses too.
OR_TORCHRUN = " Or use `parallel: torchrun` in the spec, with the unchanged program."
# What these refuse is a limit of `parallel: script`. Their words are for a script's own loop.
REFUSERS = (
    "viaduct.adapter.hooks", "viaduct.common.tensors.local_shards", "viaduct.loop.data.",
    "viaduct.loop.mesh.", "viaduct.loop.position", "viaduct.loop.state.capture",
    "viaduct.loop.state.tree", "viaduct.loop.state.optimizer_state",
    "viaduct.loop.stepping.batches", "viaduct.loop.sync.duplicate_data",
    "viaduct.loop.sync.gradients.grad_hooks")


def in_run() -> bool:
    """Whether a run, its export or its plan has started this process."""
    if launch().site:
        return True
    if os.environ.get("VIADUCT_RUN") or launch().phase:
        raise ValueError("viaduct.adapt and viaduct.Accelerator need the line `parallel: script` "
                         "in the spec, which makes each site one torch.distributed job. Add it.")
    return False


def refuse_sources() -> None:
    """For the adapter of a framework that opens its data at every site."""
    if launch().sources:
        raise SourceError("data.sources needs a loop of your own with run.sources(...), the "
                          "Trainer of transformers, or Accelerate. This framework opens its data "
                          "at every site, and may keep samples in its state. See "
                          "docs/manual/data.md.")


def name_torchrun(why: BaseException) -> None:
    """Adds the other mode to a refusal that reaches a framework from the run below its adapter."""
    last = why.__traceback__
    while last and last.tb_next:
        last = last.tb_next
    if not last or len(why.args) != 1 or "torchrun" in str(why) or launch().sources:
        return
    is_raised = last.tb_frame.f_code.co_code[last.tb_lasti] == dis.opmap["RAISE_VARARGS"]
    if is_raised and last.tb_frame.f_globals.get("__name__", "").startswith(REFUSERS):
        why.args = (f"{str(why).rstrip('.')}.{OR_TORCHRUN}",)


@contextlib.contextmanager
def naming_torchrun() -> Iterator[None]:
    """Around an adapter's calls of the run."""
    try:
        yield
    except Exception as why:
        name_torchrun(why)
        raise


def adapt(trainer: T, **export: object) -> T:
    """Makes a Hugging Face or TRL trainer train over all sites. Outside a run it does nothing.

    Args:
        trainer: A trainer, which is changed in place, or its class.
        **export: What `run.export` takes.

    Returns:
        The same trainer. For a class, a subclass whose objects are adapted.

    Example:
        ```python
        viaduct.adapt(trainer, tokenizer=tokenizer).train()
        ```
    """
    kind: Any = trainer if isinstance(trainer, type) else type(trainer)
    bases = [(base.__module__.partition(".")[0], base.__name__) for base in kind.__mro__]
    module = next((ADAPTERS[base] for base in bases if base in ADAPTERS), None)
    if module is None:
        known = " or ".join(".".join(base) for base in ADAPTERS)
        raise TypeError(f"viaduct.adapt takes a {known}, not {kind.__name__}. For Accelerate, "
                        "use viaduct.Accelerator. For a loop of your own, use viaduct.join."
                        + OR_TORCHRUN)
    if not in_run():
        return trainer
    if any(package == "trl" for package, _ in bases):
        refuse_sources()        # its constructor reads and prepares the training set
    change = importlib.import_module(f"{__package__}.{module}").adapt
    if isinstance(trainer, type):
        return cast(T, _subclass(kind, change, export))
    change(trainer, **export)
    return trainer


def _subclass(kind: type[object], change: Callable[..., None], export: dict[str, object]) -> type:
    @functools.wraps(kind.__init__)
    def init(self: object, *args: object, **options: object) -> None:
        kind.__init__(self, *args, **options)
        change(self, **export)

    return type(kind.__name__, (kind,), {"__init__": init})


class Later:
    """Mixed into a trainer that an unchanged program builds after its first one has trained."""

    def train(self, *_args: object, **_options: object) -> NoReturn:
        raise RuntimeError("a run is one training, and this is the program's second. Start another "
                           "run for it." + OR_TORCHRUN)

    fit = train


def mix_in(mixin: type, target: object) -> None:
    """Makes an object one of a subclass in which the methods of `mixin` come first."""
    if not isinstance(target, mixin):
        target.__class__ = type(type(target).__name__, (mixin, type(target)), {})
