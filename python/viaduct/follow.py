"""Objects of the script whose state goes along with the run: schedulers and a GradScaler.

A script has them for itself, but a step may be computed in several pieces on several machines, and
a rank may die. So their state at the beginning of each step lies at the parameter servers, and is
put back before each piece: each piece sees the same step, and a new process goes on where the old
one was.
"""
from __future__ import annotations

import gc
import io
import pickle
import zlib
from typing import Any, Dict, List, Optional, Set, Tuple

LENGTH_BYTES = 4


def pack(data: bytes, room: int) -> bytes:
    """`room` bytes that unpack() understands."""
    small = zlib.compress(data)
    if LENGTH_BYTES + len(small) > room:
        raise ValueError(f"the state of the learning rate schedule takes {len(small)} bytes, and "
                         f"{room - LENGTH_BYTES} are kept for it. Give viaduct.join a larger "
                         f"state_bytes=, for instance {2 * (len(small) + LENGTH_BYTES)}.")
    return len(small).to_bytes(LENGTH_BYTES, "little") + small.ljust(room - LENGTH_BYTES, b"\0")


def unpack(kept: bytes) -> Optional[bytes]:
    """None: nothing was packed yet."""
    size = int.from_bytes(kept[:LENGTH_BYTES], "little")
    return zlib.decompress(kept[LENGTH_BYTES:LENGTH_BYTES + size]) if size else None


def _tensor(values: Any, dtype: str) -> Any:
    import torch
    return torch.tensor(values, dtype=getattr(torch, dtype), device="cpu")


class _Writer(pickle.Pickler):
    def reducer_override(self, thing: Any) -> Any:
        """Tensors as their values: torch's own form of them may call any function."""
        if type(thing).__module__.startswith("torch") and hasattr(thing, "untyped_storage"):
            return _tensor, (thing.detach().cpu().tolist(), str(thing.dtype).split(".")[-1])
        return NotImplemented


def _dump(thing: Any) -> bytes:
    """Pickled by content alone: equal things give the same bytes, whoever made them."""
    out = io.BytesIO()
    pickler = _Writer(out, protocol=4)
    pickler.fast = True         # no references to what came before
    pickler.dump(thing)
    return out.getvalue()


# What the state of any schedule may hold, beside numbers, texts, lists and dicts.
PLAIN = {("builtins", "set"), ("builtins", "frozenset"), ("builtins", "complex"),
         ("collections", "Counter"), ("collections", "OrderedDict"), ("collections", "deque"),
         ("torch", "device"), ("torch", "Size"), (__name__, "_tensor"),
         ("numpy", "dtype"), ("numpy", "ndarray"),
         *((core, name) for core in ("numpy.core.multiarray", "numpy._core.multiarray")
           for name in ("scalar", "_reconstruct"))}


class _Reader(pickle.Unpickler):
    """Pickled bytes may call any function, and these may come from another site. So they may name
    what is PLAIN, and what the script's own state names."""

    def __init__(self, data: bytes, known: Optional[Set[Tuple[str, str]]] = None) -> None:
        """known: what the script's own state names; None for bytes that this process made."""
        super().__init__(io.BytesIO(data))
        self._known = known
        self.named: Set[Tuple[str, str]] = set()

    def find_class(self, module: str, name: str) -> Any:
        if self._known is not None and (module, name) not in PLAIN | self._known:
            raise RuntimeError(f"the run's learning rate schedule contains a {module}.{name}, and "
                               "this script's had none at its start. Run the same script at all "
                               "sites, and keep only numbers, texts and tensors in its state.")
        self.named.add((module, name))
        return super().find_class(module, name)


def scale_after(state: Dict[str, Any], skipped: bool) -> Dict[str, Any]:
    """GradScaler.update(), for a step that was skipped or not because of all ranks' gradients."""
    state = dict(state)
    if skipped:
        return dict(state, scale=state["scale"] * state["backoff_factor"], _growth_tracker=0)
    grown = state["_growth_tracker"] + 1
    if grown >= state["growth_interval"]:
        larger = state["scale"] * state["growth_factor"]
        return dict(state, scale=larger if larger < 3e38 else state["scale"], _growth_tracker=0)
    return dict(state, _growth_tracker=grown)


def _living(kind: type) -> List[Any]:
    return [o for o in gc.get_objects() if issubclass(type(o), kind)]


def living_parameters() -> List[Any]:
    import torch
    return _living(torch.nn.Parameter)


def find_scalers() -> List[Any]:
    """The enabled GradScalers of this process: nothing in torch points from an optimizer to one."""
    import torch
    return [s for s in _living(getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler)
            if s.is_enabled()]


class Averages:
    """AveragedModels that the run does not hold: what they have averaged is lost with a process."""

    def __init__(self, held: Set[int]) -> None:
        """held: ids of the tensors that the run holds."""
        from torch.optim.swa_utils import AveragedModel
        self._found = [(m, int(m.n_averaged)) for m in _living(AveragedModel)
                       if any(id(p) not in held for p in m.parameters())]

    def check(self) -> None:
        if any(int(m.n_averaged) != count for m, count in self._found):
            raise RuntimeError("the script updates an AveragedModel that the run does not know. "
                               "Its averages would be lost when a process starts again. Let the "
                               "run hold them: viaduct.join(..., ema=averaged).")


def _holders(thing: Any) -> List[Any]:
    """Objects whose attribute `optimizer` it is."""
    found: List[Any] = []
    for holder in gc.get_referrers(thing):
        owners = [holder] if not isinstance(holder, dict) else [
            o for o in gc.get_referrers(holder) if getattr(o, "__dict__", None) is holder]
        found += [o for o in owners if getattr(o, "__dict__", {}).get("optimizer") is thing
                  and not any(o is f for f in found)]
    return found


def find_schedulers(optimizer: Any) -> List[Any]:
    """Schedulers hold their optimizer, or a wrapper around it, whoever wrote them."""
    found: List[Any] = []
    held = [optimizer]
    for thing in held:
        for holder in _holders(thing):
            if hasattr(holder, "param_groups"):
                held.append(holder)
            elif (all(hasattr(type(holder), f) for f in ("step", "state_dict", "load_state_dict"))
                  and not hasattr(holder, "named_parameters")):     # a module that trains itself
                found.append(holder)
    inner = {id(s) for o in found for s in getattr(o, "_schedulers", ())}
    found = [o for o in found if id(o) not in inner]
    # An order that a restarted process finds too; equal ones are interchangeable.
    return sorted(found, key=lambda o: (type(o).__name__, _dump(o.state_dict())))


class Followers:
    """The optimizer's settings and the objects that change them."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._schedulers = find_schedulers(optimizer)
        scalers = find_scalers()
        if len(scalers) > 1:
            raise RuntimeError(f"the script has {len(scalers)} GradScalers; a run follows one.")
        self._scaler = scalers[0] if scalers else None
        self.scales = self._scaler is not None
        self._start = b""
        self._scale: Optional[Dict[str, Any]] = None
        self.begin_run()
        own = _Reader(self._start)
        own.load()
        self._known = own.named

    def _take(self) -> bytes:
        groups = [{k: v for k, v in g.items() if k != "params"}
                  for g in self._optimizer.param_groups]
        try:
            return _dump((groups, [s.state_dict() for s in self._schedulers]))
        except Exception as why:
            names = ", ".join(type(s).__name__ for s in self._schedulers)
            raise TypeError(f"the state of {names} cannot be pickled ({why}), so no other process "
                            "could go on with it.") from why

    def _put(self, reader: _Reader, scale: Optional[Dict[str, Any]]) -> None:
        groups, states = reader.load()
        if len(states) != len(self._schedulers):
            raise RuntimeError(f"the script has {len(self._schedulers)} learning rate schedulers, "
                               f"but the run has the state of {len(states)}.")
        for own, kept in zip(self._optimizer.param_groups, groups):
            for key, value in kept.items():
                if hasattr(own.get(key), "fill_"):      # a rate that lives on a device
                    own[key].fill_(value)
                else:
                    own[key] = value
        for scheduler, state in zip(self._schedulers, states):
            scheduler.load_state_dict(state)
        if self._scaler and scale:
            self._scaler.load_state_dict(scale)

    @property
    def scale(self) -> float:
        """What the GradScaler multiplies losses with in this step."""
        return self._scale["scale"] if self._scale else 1.0

    def unused(self) -> str:
        """Names of the schedulers, if none has ever made a step."""
        if any(getattr(s, "last_epoch", 1) for s in self._schedulers):
            return ""
        return ", ".join(type(s).__name__ for s in self._schedulers)

    def first(self) -> Any:
        """The groups and the schedulers' states as the script made them."""
        return _Reader(self._run_start[0]).load()

    def schedules(self) -> bytes:
        return _dump([s.state_dict() for s in self._schedulers])

    def begin(self) -> None:
        """A step begins with the objects as they are now."""
        self._start = self._take()
        self._scale = self._scaler.state_dict() if self._scaler else None

    def begin_run(self) -> None:
        """Likewise for step 0, which no server has a state of."""
        self.begin()
        self._run_start = self._start, self._scale

    def restart(self) -> None:
        """Step 0 is computed again: lanes have moved, or the run went back to its start."""
        self._start, self._scale = self._run_start
        self.rewind()

    def rewind(self) -> None:
        """Back to the beginning of the step, for its next piece."""
        self._put(_Reader(self._start), self._scale)

    def ahead(self) -> bytes:
        """What the next step needs, after a piece of this one. The scaler's state is still that of
        this step's beginning: only the sum over all ranks tells whether the step is skipped."""
        return _dump((self._take(), self._scale))

    def go_on(self, data: bytes, skipped: bool) -> None:
        """Takes up ahead()'s bytes of the step before, which was skipped or not."""
        self.restore(data, skipped)
        self.begin()

    def restore(self, data: bytes, skipped: bool = False) -> None:
        """The same in the middle of a round: rewind() still returns to its beginning."""
        script, scale = _Reader(data, self._known).load()
        self._optimizer._opt_called = True      # in the process that made that step
        self._put(_Reader(script, self._known), scale and scale_after(scale, skipped))
