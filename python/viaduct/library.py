"""viaduct.h by ctypes: structures, functions, and one class for a joined rank. No torch."""
from __future__ import annotations

import ctypes as c
import os
from pathlib import Path
from typing import Any, Callable, List, NamedTuple, Optional, Sequence, Tuple

from .errors import GANG_OVER, ViaductError

API_VERSION = 1
VALUE_NAME = "1 to 63 bytes of letters in any script, digits and _./-"


class Error(c.Structure):
    _fields_ = [("code", c.c_int), ("text", c.c_char * 768)]


class Tensor(c.Structure):
    _fields_ = [("name", c.c_char_p), ("dim_count", c.c_uint32), ("dims", c.c_uint64 * 8),
                ("flags", c.c_uint32), ("type", c.c_uint32), ("group", c.c_uint32),
                ("alias", c.c_uint32), ("reserved", c.c_uint64 * 4)]


def tensor(name: str, dims: Sequence[int], flags: int, type: int, group: int, alias: int) -> Tensor:
    return Tensor(name.encode(), len(dims), (c.c_uint64 * 8)(*dims), flags, type, group, alias)


class Part(c.Structure):
    _fields_ = [("first", c.c_uint64 * 8), ("count", c.c_uint64 * 8), ("gives", c.c_bool),
                ("reserved", c.c_uint64 * 2)]


def parts(regions: Sequence[Sequence[Tuple[int, int]]], gives: Sequence[bool]) -> Any:
    """For Config.part. regions: by tensor and dimension, the first index and the count."""
    eight = c.c_uint64 * 8
    return (Part * len(regions))(*(
        Part(eight(*(first for first, _ in region)), eight(*(n for _, n in region)), given)
        for region, given in zip(regions, gives)))


Init = c.CFUNCTYPE(None, c.c_void_p, c.c_uint64, c.c_void_p)


class Config(c.Structure):
    _fields_ = [("size", c.c_uint64), ("run_dir", c.c_char_p), ("site", c.c_char_p),
                ("rank", c.c_int64), ("incarnation", c.c_int64), ("transport", c.c_char_p),
                ("tensor", c.POINTER(Tensor)), ("tensor_count", c.c_uint32),
                ("samples_per_pass", c.c_uint64), ("data_sha256", c.c_char_p),
                ("model_json", c.c_char_p), ("init", Init), ("arg", c.c_void_p),
                ("kernels", c.c_char_p), ("optimizer", c.c_uint32), ("group_count", c.c_uint32),
                ("nesterov", c.c_bool), ("skip_nonfinite", c.c_bool), ("momentum", c.c_bool),
                ("drafts", c.c_bool), ("model_ranks", c.c_uint32),
                ("lanes_at_once", c.c_uint32), ("every", c.c_uint32), ("device", c.c_char_p),
                ("part", c.POINTER(Part)), ("device_reserve_bytes", c.c_uint64)]


class Step(c.Structure):
    _fields_ = [("finished", c.c_bool), ("step", c.c_uint64), ("steps", c.c_uint64),
                ("epoch", c.c_uint32), ("first", c.c_uint64), ("count", c.c_uint32),
                ("lane_lo", c.c_uint32), ("lane_hi", c.c_uint32), ("weights", c.c_void_p),
                ("skipped", c.c_bool), ("norm", c.c_double), ("local_steps", c.c_uint64),
                ("reserved", c.c_uint64 * 3)]


class Group(c.Structure):
    _fields_ = [(name, c.c_float) for name in ("lr", "weight_decay", "beta1", "beta2", "eps")]


class Totals(c.Structure):
    _fields_ = [("loss_sum", c.c_double), ("correct", c.c_uint64), ("samples", c.c_uint64),
                ("nonfinite", c.c_uint64), ("weight", c.c_double), ("reserved", c.c_uint64 * 2)]


class Buffer(c.Structure):
    _fields_ = [("data", c.c_void_p), ("size_bytes", c.c_uint64)]


LANE_STEPS = [c.c_void_p, c.c_uint32, c.c_uint32]
class Memory(c.Structure):
    _fields_ = [("pointer", c.c_void_p), ("space", c.c_int), ("stream", c.c_void_p)]


FUNCTIONS: List[Tuple[str, Any, List[Any]]] = [
    ("viaduct_api_version", c.c_uint32, []),
    ("viaduct_check_device", c.c_int, [c.c_char_p, c.POINTER(Error)]),
    ("viaduct_join", c.c_int, [c.POINTER(Config), c.POINTER(c.c_void_p), c.POINTER(Error)]),
    ("viaduct_leave", None, [c.c_void_p]),
    ("viaduct_elements", c.c_uint64, [c.c_void_p]),
    ("viaduct_offset", c.c_uint64, [c.c_void_p, c.c_uint32]),
    ("viaduct_init_range", None, [c.c_void_p, c.POINTER(c.c_uint64), c.POINTER(c.c_uint64)]),
    ("viaduct_part_offset", c.c_uint64, [c.c_void_p, c.c_uint32]),
    ("viaduct_lanes", c.c_uint32, [c.c_void_p]),
    ("viaduct_batch", c.c_uint32, [c.c_void_p]),
    ("viaduct_seed", c.c_uint64, [c.c_void_p]),
    ("viaduct_next", c.c_int, [c.c_void_p, c.POINTER(Step), c.POINTER(Error)]),
    ("viaduct_lane_ahead", None, [c.c_void_p, c.c_uint64, c.c_uint32, c.POINTER(c.c_uint32),
                                  c.POINTER(c.c_uint64), c.POINTER(c.c_uint32)]),
    ("viaduct_order", c.c_uint64, [c.c_uint64, c.c_uint64, c.c_uint32, c.c_uint64]),
    ("viaduct_gradient", c.c_void_p, [c.c_void_p, c.c_uint32]),
    ("viaduct_fetch_tensors", c.c_int, [c.c_void_p, c.c_uint32, c.c_uint32, Memory,
                                        c.POINTER(Error)]),
    ("viaduct_put_tensors", c.c_int, [c.c_void_p, c.c_uint32, c.c_uint32, c.c_uint32, Memory,
                                      c.POINTER(Error)]),
    ("viaduct_draft_tensors", c.c_int, [c.c_void_p, c.c_uint32, c.c_uint32, c.c_uint32, Memory,
                                        c.POINTER(Error)]),
    ("viaduct_wants_drafts", c.c_bool, [c.c_void_p]),
    ("viaduct_lane_done", None, [c.c_void_p, c.c_uint32]),
    ("viaduct_steps_ahead", c.c_uint64, [c.c_void_p, c.c_uint64]),
    ("viaduct_local_step", None, [c.c_void_p, c.c_float]),
    ("viaduct_snapshot_due", c.c_bool, LANE_STEPS),
    ("viaduct_snapshot_save", None, [*LANE_STEPS, c.POINTER(Buffer), c.c_uint32]),
    ("viaduct_snapshot_find", c.c_uint32, [*LANE_STEPS, c.POINTER(c.c_uint64)]),
    ("viaduct_snapshot_load", c.c_bool, [*LANE_STEPS, c.POINTER(Buffer), c.c_uint32]),
    ("viaduct_data_wait", None, [c.c_void_p, c.c_double]),
    ("viaduct_set_optimizer", c.c_int, [c.c_void_p, c.POINTER(Group), c.c_uint32, c.c_float,
                                        c.POINTER(Error)]),
    ("viaduct_value", c.c_int, [c.c_void_p, c.c_char_p, c.c_double, c.POINTER(Error)]),
    ("viaduct_notice", c.c_int, [c.c_void_p, c.c_char_p, c.c_char_p, c.POINTER(Error)]),
    ("viaduct_contribute", c.c_int, [c.c_void_p, c.POINTER(Totals), c.POINTER(Error)]),
    ("viaduct_fail", None, [c.c_void_p, c.c_int, c.c_char_p]),
]


def places() -> List[str]:
    """Where libviaduct.so may lie: said by the agent, in the wheel, in a clone, installed."""
    here = Path(__file__).resolve().parent
    said = os.environ.get("VIADUCT_LIBRARY")
    beside = [here / "bundle/lib/libviaduct.so.1", here / "../../libviaduct.so",
              here / "../../../libviaduct.so.1"]
    return [said] if said else [str(p) for p in beside if p.exists()] + ["libviaduct.so.1"]


_loaded: Any = None


def load() -> Any:
    """The library with its functions declared."""
    global _loaded
    if _loaded is not None:
        return _loaded
    path = places()[0]
    try:
        library = c.CDLL(path)
    except OSError as why:
        raise ImportError(f"viaduct: cannot load {path}: {why}. Install the wheel, or set the path "
                          "of the library: VIADUCT_LIBRARY=/path/to/libviaduct.so.1") from None
    if not hasattr(library, "viaduct_api_version"):
        raise ImportError(f"viaduct: {path} is older than this Python package. Install both from "
                          "one version.")
    for name, result, arguments in FUNCTIONS:
        if hasattr(library, name):
            function = getattr(library, name)
            function.restype, function.argtypes = result, arguments
    _loaded = library
    return library


def check_device(name: str) -> str:
    """Why the library cannot sum on this GPU; empty if it can."""
    error = Error()
    failed = load().viaduct_check_device(name.encode(), c.byref(error)) < 0
    if failed and error.code == GANG_OVER:      # PyTorch cannot use the GPU any more either
        raise ViaductError(error.text.decode(errors="replace"), error.code)
    return error.text.decode(errors="replace") if failed else ""


class Now(NamedTuple):
    """The step under way; all counts from 0."""

    finished: bool
    step: int
    steps: int
    epoch: int
    first: int          # position of its first sample in the pass
    count: int          # samples, over all lanes
    lanes: range        # this rank's
    weights: int        # address
    skipped: bool       # the step before changed no weight
    norm: float         # of the gradient in the step before; -1: not known
    local_steps: int = 1        # that each lane makes before it contributes


class Rank:
    """A process that has joined a run."""

    def __init__(self, tensors: Sequence[Tensor], samples: int, init: Callable[[int], None],
                 **fields: Any) -> None:
        """init(address): fills the flat arena with the first weights. fields: of Config."""
        self._lib, self._error = load(), Error()
        self._init = Init(lambda _arg, _seed, arena: init(arena))
        config = Config(size=c.sizeof(Config), rank=-1, incarnation=-1,
                        tensor=(Tensor * len(tensors))(*tensors), tensor_count=len(tensors),
                        samples_per_pass=samples, init=self._init, lanes_at_once=1, **fields)
        self._handle: Optional[c.c_void_p] = c.c_void_p()
        self._check(self._lib.viaduct_join(c.byref(config), c.byref(self._handle),
                                           c.byref(self._error)))
        self.samples = samples
        self.elements: int = self._lib.viaduct_elements(self._handle)
        self.offsets: List[int] = [self._lib.viaduct_offset(self._handle, i)
                                   for i in range(len(tensors))]
        self.part_offsets: List[int] = [self._lib.viaduct_part_offset(self._handle, i)
                                        for i in range(len(tensors))]
        self.batch: int = self._lib.viaduct_batch(self._handle)
        self.seed: int = self._lib.viaduct_seed(self._handle)
        self.lanes: int = self._lib.viaduct_lanes(self._handle)

    def _check(self, code: int) -> None:
        if code < 0:
            raise ViaductError(self._error.text.decode(errors="replace"), code)

    def init_range(self) -> range:
        """The elements of the flat arena that init must fill."""
        first, count = c.c_uint64(), c.c_uint64()
        self._lib.viaduct_init_range(self._handle, c.byref(first), c.byref(count))
        return range(first.value, first.value + count.value)

    def next(self) -> Now:
        """Waits for the weights of the next step."""
        s = Step()
        self._check(self._lib.viaduct_next(self._handle, c.byref(s), c.byref(self._error)))
        return Now(s.finished, s.step, s.steps, s.epoch, s.first, s.count,
                   range(s.lane_lo, s.lane_hi), s.weights or 0, s.skipped, s.norm, s.local_steps)

    def span(self, step: int, lane: int) -> Tuple[int, int, int]:
        """A lane's samples in any step: pass, first position, count."""
        epoch, first, count = c.c_uint32(), c.c_uint64(), c.c_uint32()
        self._lib.viaduct_lane_ahead(self._handle, step, lane, c.byref(epoch), c.byref(first),
                                     c.byref(count))
        return epoch.value, first.value, count.value

    def steps_ahead(self, step: int) -> int:
        """How many local steps follow each other from `step` on."""
        return self._lib.viaduct_steps_ahead(self._handle, step)

    def local_step(self, lr: float) -> None:
        """A lane has made one."""
        self._lib.viaduct_local_step(self._handle, lr)

    def snapshot_due(self, lane: int, steps: int) -> bool:
        return self._lib.viaduct_snapshot_due(self._handle, lane, steps)

    def snapshot_save(self, lane: int, steps: int, parts: Sequence[Tuple[int, int]]) -> None:
        """parts: address and size in bytes of each."""
        self._lib.viaduct_snapshot_save(self._handle, lane, steps, (Buffer * len(parts))(*parts),
                                        len(parts))

    def snapshot_find(self, lane: int, max_steps: int) -> Tuple[int, int]:
        """Steps and size in bytes of the newest one; (0, 0): none."""
        size = c.c_uint64()
        steps = self._lib.viaduct_snapshot_find(self._handle, lane, max_steps, c.byref(size))
        return steps, size.value

    def snapshot_load(self, lane: int, steps: int, parts: Sequence[Tuple[int, int]]) -> bool:
        return self._lib.viaduct_snapshot_load(self._handle, lane, steps,
                                               (Buffer * len(parts))(*parts), len(parts))

    def gradient(self, lane: int) -> int:
        """Address of the lane's sums."""
        return self._lib.viaduct_gradient(self._handle, lane)

    def fetch(self, first: int, count: int, flat: Any, stream: Optional[int]) -> None:
        """Copies the step's weights of `count` tensors into a contiguous fp32 tensor, laid out as
        part_offsets says. stream: a cudaStream_t if `flat` is on a GPU, else None."""
        to = Memory(flat.data_ptr(), stream is not None, stream)
        self._check(self._lib.viaduct_fetch_tensors(self._handle, first, count, to,
                                                    c.byref(self._error)))

    def put(self, lane: int, first: int, count: int, flat: Any, stream: Optional[int]) -> None:
        """The reverse, for a lane's sums. With a stream, the copy is only queued."""
        source = Memory(flat.data_ptr(), stream is not None, stream)
        self._check(self._lib.viaduct_put_tensors(self._handle, lane, first, count, source,
                                                  c.byref(self._error)))

    def wants_drafts(self) -> bool:
        return self._lib.viaduct_wants_drafts(self._handle)

    def draft(self, lane: int, first: int, count: int, flat: Any, stream: int) -> None:
        """A guess of what put() will bring."""
        source = Memory(flat.data_ptr(), True, stream)
        self._check(self._lib.viaduct_draft_tensors(self._handle, lane, first, count, source,
                                                    c.byref(self._error)))

    def lane_done(self, lane: int) -> None:
        """Its sums are whole; their memory may serve another lane."""
        self._lib.viaduct_lane_done(self._handle, lane)

    def data_wait(self, seconds: float) -> None:
        self._lib.viaduct_data_wait(self._handle, seconds)

    def set_optimizer(self, groups: Sequence[Sequence[float]], clip: float) -> None:
        self._check(self._lib.viaduct_set_optimizer(
            self._handle, (Group * len(groups))(*(Group(*g) for g in groups)), len(groups), clip,
            c.byref(self._error)))

    def value(self, name: str, value: float) -> None:
        self._check(self._lib.viaduct_value(self._handle, name.encode(), value,
                                            c.byref(self._error)))

    def notice(self, kind: str, text: str) -> None:
        """For the user's terminal and the report; equal ones appear once."""
        self._check(self._lib.viaduct_notice(self._handle, kind.encode(),
                                             text.encode(errors="replace"), c.byref(self._error)))

    def contribute(self, lanes: Sequence[Totals]) -> None:
        totals = (Totals * max(len(lanes), 1))(*lanes)
        self._check(self._lib.viaduct_contribute(self._handle, totals, c.byref(self._error)))

    def fail(self, text: str, code: int) -> None:
        """Ends the job with this text."""
        if self._handle:
            self._lib.viaduct_fail(self._handle, code, text.encode(errors="replace")[:2000])

    @property
    def joined(self) -> bool:
        """Until leave(), after which the run's memory is gone."""
        return self._handle is not None

    def leave(self) -> None:
        handle, self._handle = self._handle, None
        if handle:
            self._lib.viaduct_leave(handle)


def order(seed: int, samples: int, epoch: int, first: int, count: int) -> List[int]:
    """Which samples of the data set stand at `count` positions of a pass from `first` on."""
    at = load().viaduct_order
    return [at(seed, samples, epoch, p) for p in range(first, first + count)]
