"""Tells a group over several sites where a batch of send and recv begins and ends."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Callable

import torch.distributed as dist

from .... import patches


def _as_batch(original: Callable[..., Any], p2p_op_list: Sequence[Any]) -> Any:
    """Marks the ends of a batch. The caller still gets a work for each of its calls."""
    first = p2p_op_list[0] if isinstance(p2p_op_list, list) and p2p_op_list else None
    group = getattr(first, "group", None) or dist.group.WORLD
    if (neighbours := getattr(group, "neighbours", None)) is None:
        return original(p2p_op_list)
    neighbours.begin_batch()
    try:
        return original(p2p_op_list)
    finally:
        neighbours.end_batch()


def install() -> None:
    patches.wrap("torch.distributed.distributed_c10d:batch_isend_irecv", _as_batch)
    # The compiler knows the function only if both names lead to the same one.
    patches.replace("torch.distributed:batch_isend_irecv",
                    lambda _: dist.distributed_c10d.batch_isend_irecv)
