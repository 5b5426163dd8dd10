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

_origin: dict[int, str] = {}    # the pid and the working folder of this Python at its start
# The lengths of the data sets that have a sampler for RANK, and one for another LOCAL_RANK.
_sampled: set[int] = set()
_sampled_locally: set[int] = set()


def _is_local_rank(rank: object, size: object) -> bool:
    place = from_environment()
    is_local = rank != place.rank and str(rank) == os.environ.get("LOCAL_RANK")
    return is_local and size in (-1, place.size)


def _words(name: str) -> list[bytes]:
    """As this process got them, before the program changed anything."""
    return Path("/proc/self", name).read_bytes().split(b"\0")[:-1]


def _is_the_program() -> bool:
    """Not a process that the program has started with multiprocessing."""
    return os.getpid() in _origin and b"--multiprocessing-fork" not in _words("cmdline")


def begin_again_if_local(rank: int, size: int, gpus: int) -> None:
    """Returns if that is no cure. LOCAL_RANK often chooses the GPU, so each rank must find one."""
    place = from_environment()
    if not _is_local_rank(rank, size) or 0 < gpus < place.size or not _is_the_program():
        return
    channel.notice("local_rank_as_rank", (
        "the program gives LOCAL_RANK to init_process_group as its rank, which works only on one "
        "node. So the ranks of other nodes run their first lines again, with LOCAL_RANK=RANK"))
    env = dict(word.partition(b"=")[::2] for word in _words("environ"))
    env[b"LOCAL_RANK"] = b"%d" % place.rank
    sys.stdout.flush()
    sys.stderr.flush()
    os.chdir(_origin[os.getpid()])
    os.execve(sys.executable, [os.fsencode(sys.executable), *_words("cmdline")[1:]], env)


def _new_sampler(original: Callable[..., None], sampler: Any, *arguments: Any,
                 **keywords: Any) -> None:
    """It is not corrected, because the number may be meant, as in a loop over all ranks."""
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
    """Before the program runs."""
    _origin[os.getpid()] = os.path.realpath("/proc/self/cwd")
    patches.wrap("torch.utils.data.distributed:DistributedSampler.__init__", _new_sampler)
