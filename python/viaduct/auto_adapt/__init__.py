"""Adapts the trainers of a program that does not call Viaduct.

This serves `parallel: script`, and not `parallel: torchrun`.

- `import viaduct` seeds the generators, so a program that has this line must be the first to run
  it. `torchrun/entry/hook/sitecustomize.py` therefore loads this package as `_viaduct.auto_adapt`,
  which skips `viaduct/__init__.py`. Its imports are relative until a trainer is adapted.
- The program's files decide, and not only `sys.modules`. A program may train a plain trainer first,
  and import Viaduct afterwards, or start a second script that does.
- `install()` also starts `loop/checks/site_size.py` and `site_rank.py`, in every program. The
  package under its usual name takes over what that copy has found.
- A Hugging Face trainer is adapted when its outermost constructor returns. Earlier, a subclass
  would divide work among sites that are not connected yet. Later, the program would see one site's
  `world_size` and number of batches.
"""
from __future__ import annotations

import functools
import importlib
import os
from typing import Any, Callable

from .. import listening, patches
from ..common import traces
from ..imports import after_import
from ..loop import planned
from . import seeds, sources
from .sources import Use

SWITCH = "VIADUCT_ADAPT"
SPARE_ROOM = "VIADUCT_SPARE_ROOM"   # the spare process has it, and its forks have not
LIGHTNING = ("lightning.pytorch", "pytorch_lightning")
GROUPS = "VIADUCT_GROUP_PIDS"       # processes of this rank that have made a process group
_GROUPS_ABOVE = len({*os.environ.get(GROUPS, "").split()} - {str(os.getpid())})
_adapts = False
_ranks: Any = None      # of site_rank.py, with several sites
_under_construction: set[int] = set()


def install() -> None:
    """Before the program's first line, in a fresh interpreter or a fork of the spare process."""
    global _ranks
    if os.environ.get("VIADUCT_LOOP") and "MASTER_ADDR" in os.environ:
        listening.install(os.environ["MASTER_ADDR"])
    if not _is_off() and sources.use_of_viaduct(sources.files_at_start()) == Use.CALLS:
        _leave_to_program()
    if os.environ.get("VIADUCT_LOOP") and planned.trains_across():
        from ..loop.checks import site_rank, site_size
        if SPARE_ROOM not in os.environ:
            traces.begin_in_rank()
        site_size.watch()
        _ranks = site_rank.watch(lambda: not _is_off() and (
            sources.use_of_viaduct(sources.files_around(None)) != Use.CALLS))
    if _is_off():
        return
    after_import("viaduct", _on_import)
    seeds.seed_with(("transformers", *LIGHTNING), unless=_is_off)
    if os.environ.get("VIADUCT_LOOP"):      # else a rehearsal has started the real torchrun
        from ..torchrun.entry import launchers
        launchers.install()
        patches.wrap("torch.distributed:init_process_group", _init_process_group)
    patches.replace("transformers.trainer:Trainer.__init__", _adapting)
    patches.replace("transformers.trainer:Trainer.__init_subclass__", _watch_subclasses)
    for package in LIGHTNING:
        patches.wrap(f"{package}:Trainer.__init__", functools.partial(_build_lightning, package))


def _is_off() -> bool:
    return os.environ.get(SWITCH) == "off"


def _leave_to_program() -> None:
    """Also in the processes that the program starts."""
    os.environ[SWITCH] = "off"
    if _ranks:
        _ranks.count_site()


def _on_import(_package: object) -> None:
    if not _is_off() and sources.use_of_viaduct(sources.files_around(None)) != Use.ASKS:
        _leave_to_program()


def _takes(trainer: object) -> bool:
    """The first trainer decides for all."""
    global _adapts
    if _adapts or _is_off():
        return _adapts
    if sources.use_of_viaduct(sources.files_around(trainer)) == Use.CALLS:
        _leave_to_program()
        return False
    _adapts = True
    os.environ[SWITCH] = "off"      # this process is the rank, and its children are not
    with seeds.kept():
        importlib.import_module("viaduct")
    return True


def _init_process_group(original: Callable[..., Any], /, *args: object, **options: object) -> Any:
    """TrainingArguments gets here before there is a trainer."""
    by_variables = len(args) < 2 and options.get("store") is None and (
        options.get("init_method") in (None, "env://"))
    if _GROUPS_ABOVE and by_variables and (_adapts or not _is_off()):
        # `trl` makes a group while it reads its arguments, and then trains in a child.
        import torch.distributed as dist
        store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        options.update(store=dist.PrefixStore(f"child-{_GROUPS_ABOVE}", store), init_method=None,
                       rank=int(os.environ["RANK"]), world_size=int(os.environ["WORLD_SIZE"]))
    elif not _is_off():
        from ..rendezvous import prepare
        prepare()
    os.environ[GROUPS] = f"{os.environ.get(GROUPS, '')} {os.getpid()}"
    return original(*args, **options)


def _build_lightning(package: str, original: Callable[..., None], trainer: object, /,
                     *args: object, **options: object) -> None:
    if _takes(trainer):
        from viaduct.integrations.lightning.auto_adapt import build
        build(package, trainer, functools.partial(original, trainer, *args), options)
    else:
        original(trainer, *args, **options)


def _adapting(original: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(original)
    def init(self: object, /, *args: object, **options: object) -> None:
        if id(self) in _under_construction or not _takes(self):
            original(self, *args, **options)
            return
        from viaduct.integrations.huggingface.auto_adapt import build
        _under_construction.add(id(self))
        try:
            build(self, lambda: original(self, *args, **options))
        finally:
            _under_construction.discard(id(self))

    return init


def _watch(kind: Any, base: type) -> None:
    owner = next(each for each in kind.__mro__ if "__init__" in vars(each))

    @functools.wraps(kind.__init__)
    def inherited(self: Any, /, *args: object, **options: object) -> None:
        super(kind, self).__init__(*args, **options)

    if owner is kind:
        kind.__init__ = _adapting(kind.__init__)
    elif not issubclass(owner, base):       # a mixin's constructor is the outermost
        kind.__init__ = _adapting(inherited)


def _watch_subclasses(original: Any) -> object:
    base = original.__self__
    own = vars(base).get("__init_subclass__")
    existing = base.__subclasses__()        # the spare process may have imported some
    for kind in existing:
        existing.extend(kind.__subclasses__())
        _watch(kind, base)

    def init_subclass(kind: Any, /, **options: object) -> None:
        (own.__get__(None, kind) if own else super(base, kind).__init_subclass__)(**options)
        _watch(kind, base)

    return classmethod(init_subclass)
