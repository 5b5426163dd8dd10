"""Runs a script's imports in the spare process, and checks that a fork of it is like new."""
from __future__ import annotations

import contextlib
import glob
import mmap
import os
import random
import sys
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from .script import COMPILER, Imports, Unfit

# OpenMP's
BINDING_VARIABLES = ("OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY", "KMP_AFFINITY")
VETO_BYTES = 512
DRAWS_MAX = 200
OWN_HOOK = "/viaduct/torchrun/entry/hook/sitecustomize.py"     # rank.py does its work in each fork
# Those of torchrun's variables that differ between the forks of one spare.
TORCHRUN_OF_RANKS = {"RANK", "LOCAL_RANK", "ROLE_RANK", "MASTER_ADDR", "MASTER_PORT",
                     "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE"}
# The generators of imported libraries that have taken their seed from the system.
UNSEEDED: weakref.WeakSet[random.Random] = weakref.WeakSet()


class UnfitImport(Unfit):
    """The statement with this index made the process unfit."""

    def __init__(self, index: int, why: str) -> None:
        super().__init__(why)
        self.index = index


@dataclass
class Preloaded:
    """What the imports did, and what they depend on."""

    imports: Imports
    environment: dict[str, str]  # before them
    cores: set[int]
    output: bytes = b""
    read: set[str] = field(default_factory=set)  # names of variables
    # The import of the compiler comes earlier than in a fresh interpreter.
    compiler_is_early: bool = False
    # PyTorch reads this one for its first tensor, which the check of its generator makes.
    read_early: set[str] = field(default_factory=lambda: {"THP_MEM_ALLOC_ENABLE"})
    written_early: dict[str, str] = field(default_factory=dict)
    # Shared by all forks: a rank writes here why later ranks need a fresh interpreter.
    veto: mmap.mmap = field(default_factory=lambda: mmap.mmap(-1, VETO_BYTES))


@contextlib.contextmanager
def _variables_read() -> Iterator[set[str]]:
    """Collects the names that are looked up in os.environ."""
    kind: Any = type(os.environ)
    look_up, names_of = kind.__getitem__, kind.__iter__
    read: set[str] = set()
    of_ranks = TORCHRUN_OF_RANKS if "TORCHELASTIC_RUN_ID" in os.environ else set()

    def noting(self: Any, name: Any) -> Any:
        read.add(os.fsdecode(name))
        return look_up(self, name)

    # Some modules copy all variables to find their own. They do not depend on those of a rank.
    def without_those_of_ranks(self: Any) -> Iterator[Any]:
        return (name for name in names_of(self) if os.fsdecode(name) not in of_ranks
                and not os.fsdecode(name).startswith(("VIADUCT_", "CUDA_VISIBLE_DEVICES")))

    kind.__getitem__, kind.__iter__ = noting, without_those_of_ranks
    try:
        yield read
    finally:
        kind.__getitem__, kind.__iter__ = look_up, names_of


@contextlib.contextmanager
def _generators_noted() -> Iterator[None]:
    """Adds to UNSEEDED. `datasets`, for one, names the files of its cache with such a generator."""
    kind: Any = random.Random
    seed = kind.seed

    def noting(self: random.Random, a: object = None, *more: object, **options: object) -> None:
        (UNSEEDED.add if a is None else UNSEEDED.discard)(self)
        seed(self, a, *more, **options)

    kind.seed = noting
    try:
        yield
    finally:
        kind.seed = seed


def open_files() -> set[str]:
    found = set()
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # the listing's own
            found.add(os.readlink(f"/proc/self/fd/{fd}"))
    return found


def capture_output() -> int:
    """Leads this process's output into a pipe, and returns the end for printed()."""
    output, printing = os.pipe2(os.O_NONBLOCK)
    for fd in (1, 2):
        os.dup2(printing, fd)
    os.close(printing)
    return output


def printed(output: int) -> bytes:
    with contextlib.suppress(BlockingIOError):
        return os.read(output, 1 << 20)
    return b""


def set_environment(variables: Mapping[str, str]) -> None:
    """Touches only those that differ. Shared libraries keep what they have set themselves."""
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables.items() - os.environ.items())


def _generator_states() -> dict[str, object]:
    states: dict[str, object] = {"random": random.getstate()}
    if "numpy.random" in sys.modules:
        _, key, *rest = sys.modules["numpy.random"].get_state()
        states["numpy"] = (key.tobytes(), rest)
    if "torch" in sys.modules:
        states["torch"] = sys.modules["torch"].get_rng_state().tolist()
    return states


def _count_threads() -> int:
    """Leaves out the thread of pyarrow's allocator, whose work a fork does by itself."""
    count = 0
    for name in glob.glob("/proc/self/task/*/comm"):
        with contextlib.suppress(OSError), open(name, "rb") as file:
            count += file.read() != b"jemalloc_bg_thd\n"
    return count


def _has_lasting_threads() -> bool:
    """Pools that are safe to fork, such as OpenBLAS's, end their threads at a fork."""
    if _count_threads() == 1:
        return False
    child = os.fork()
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)
    return _count_threads() > 1


def _has_only_drawn(before: Any) -> bool:
    """Returns whether a few draws, and no seed, have led Python's generator from that state."""
    copy, now = random.Random(), random.getstate()
    copy.setstate(before)
    for _ in range(DRAWS_MAX):
        copy.getrandbits(32)
        if copy.getstate() == now:
            return True
    return False


def run_checked(statement: str, files: set[str], may_draw: bool = False) -> set[str]:
    """Returns the names of the variables that the statement read.

    may_draw: from Python's generator. The caller must then see to it that no fork has seeded it.
    """
    generators = _generator_states()
    try:
        with _variables_read() as read, _generators_noted():
            exec(compile(statement, "<script>", "exec", dont_inherit=True), {})
    except (Exception, SystemExit) as why:  # the rank meets it again, and reports it
        raise Unfit(f"raises {type(why).__name__}") from why
    # A GPU's driver keeps /dev/nvidiactl or /dev/kfd open from its first call on.
    opened = open_files() - files
    if opened:
        raise Unfit(f"keeps {min(opened)} open")
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized():
        raise Unfit("uses a GPU")
    if _has_lasting_threads():
        raise Unfit("starts a thread")
    if may_draw and _has_only_drawn(generators["random"]):
        del generators["random"]
    if not generators.items() <= _generator_states().items():
        raise Unfit("draws or seeds random numbers")
    return read


def check_interpreter() -> None:
    """Raises Unfit if the way in which Python was started rules out forks."""
    for name in ("sitecustomize", "usercustomize"):
        file = getattr(sys.modules.get(name), "__file__", None)
        if file and os.path.dirname(file) != os.path.dirname(os.__file__) and (
                not file.endswith(OWN_HOOK)):
            raise Unfit(f"{file} runs when Python starts")
    if "torch" in sys.modules:
        raise Unfit("torch is imported when Python starts")
    for name in BINDING_VARIABLES:
        if name in os.environ:
            raise Unfit(f"{name} binds threads to cores when torch is imported")


def check_not_hidden(modules: set[str], folder: str) -> None:
    """Raises Unfit if the script would get a file of its folder for one of these modules."""
    for entry in os.listdir(folder):
        name, _, suffix = entry.partition(".")
        if name in modules and name != "__main__" and (
                suffix or os.path.exists(os.path.join(folder, entry, "__init__.py"))
        ) and suffix.rpartition(".")[2] in ("", "py", "pyc", "so"):
            raise Unfit(f"{entry} beside the script has the name of another module")


def preload(imports: Imports, count: int, named: set[str]) -> Preloaded:
    """Runs the first `count` statements. The script may set `named`. Raises UnfitImport."""
    done = Preloaded(imports, dict(os.environ), os.sched_getaffinity(0))
    output = capture_output()
    files = open_files()
    for index, statement in enumerate(imports.statements[:count]):
        before, had_compiler = dict(os.environ), COMPILER in sys.modules
        try:
            read = run_checked(statement, files)
        except Unfit as why:
            raise UnfitImport(index, f"`{statement}` {why}") from why
        done.output += printed(output)
        done.read |= read
        if index == len(imports.statements) - 1 and not had_compiler:
            done.compiler_is_early = True
            done.written_early = dict(os.environ.items() - before.items())
            done.read_early |= read | done.written_early.keys()
            if named & (read | done.written_early.keys()):
                raise UnfitImport(index, "the script sets a variable of the compiler")
    os.close(output)
    return done


def check_rank(done: Preloaded, variables: dict[str, str], cores: set[int]) -> None:
    """Raises Unfit if the imports would have given something else in this rank."""
    for name in done.read & variables.keys():
        if variables[name] != done.environment.get(name):
            raise Unfit(f"its imports read {name}, which differs between ranks")
    # Thread pools take their size from the cores at the time of the import.
    if len(cores) != len(done.cores):
        raise Unfit("this rank has another number of cores than the first")
