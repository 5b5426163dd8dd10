"""Programs that were written for one node, where LOCAL_RANK is also the rank. No torch.

One that gives it to init_process_group cannot run on several nodes, so it loses nothing if it
begins again with the value that it would have on one large node.
"""
from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, Callable

from ... import patches
from ...common.messages.place import from_environment
from .. import channel

# By the pid of this Python: its working folder, arguments and variables at its start.
_origin: dict[int, tuple[str, list[str], dict[str, str]]] = {}
# The lengths of the data sets that have a sampler for RANK, and one for another LOCAL_RANK.
_sampled: set[int] = set()
_sampled_locally: set[int] = set()


def _is_local_rank(rank: object, size: object) -> bool:
    place = from_environment()
    is_local = rank != place.rank and str(rank) == os.environ.get("LOCAL_RANK")
    return is_local and size in (-1, place.size)


def _arguments() -> list[str]:
    """Returns those of the interpreter. Python 3.9 does not keep them."""
    return list(getattr(sys, "orig_argv", None) or
                os.fsdecode(Path("/proc/self/cmdline").read_bytes()).split("\0")[:-1])[1:]


def _is_the_program() -> bool:
    """Returns whether this is the program, and no process that it started with multiprocessing."""
    return os.getpid() in _origin and "--multiprocessing-fork" not in _origin[os.getpid()][1]


def begin_again_if_local(rank: int, size: int, gpus: int) -> None:
    """Starts the program again with LOCAL_RANK=RANK, if it has used LOCAL_RANK as its rank.

    Returns if that is no cure. LOCAL_RANK often chooses the GPU, so each rank must find one.
    """
    place = from_environment()
    if not _is_local_rank(rank, size) or 0 < gpus < place.size or not _is_the_program():
        return
    channel.notice("local_rank_as_rank", (
        "the program gives LOCAL_RANK to init_process_group as its rank, which works only on one "
        "node. So the ranks of other nodes run their first lines again, with LOCAL_RANK=RANK. "
        "To avoid that, pass RANK, or no rank"))
    folder, arguments, env = _origin[os.getpid()]
    sys.stdout.flush()
    sys.stderr.flush()
    os.chdir(folder)
    os.execve(sys.executable, [sys.executable, *arguments], {**env, "LOCAL_RANK": str(place.rank)})


def _new_sampler(original: Callable[..., None], sampler: Any, *arguments: Any,
                 **keywords: Any) -> None:
    """Notes a sampler's rank. It is not corrected: it may be meant, as in a loop over all ranks."""
    original(sampler, *arguments, **keywords)
    if sampler.rank == from_environment().rank:
        _sampled.add(sampler.total_size)
    elif _is_local_rank(sampler.rank, sampler.num_replicas):
        _sampled_locally.add(sampler.total_size)
        if _check_samplers not in channel.AFTER_STEP:
            channel.AFTER_STEP.append(_check_samplers)


def _check_samplers() -> None:
    """Runs after each step. A loop over all ranks has made this rank's sampler by then."""
    if _sampled_locally - _sampled:
        channel.notice("local_rank_in_sampler", (
            f"rank {from_environment().rank} makes a DistributedSampler for rank "
            f"{os.environ['LOCAL_RANK']}, which is its LOCAL_RANK. So several ranks read the same "
            "samples, and no rank reads the others. Give the sampler RANK, or no rank"))


def install() -> None:
    """Notes how this process has started, and watches its samplers. Runs before the program."""
    _origin[os.getpid()] = os.path.realpath("/proc/self/cwd"), _arguments(), dict(os.environ)
    patches.wrap("torch.utils.data.distributed:DistributedSampler.__init__", _new_sampler)
