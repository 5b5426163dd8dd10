"""PyTorch's tables of process groups, for which it has no public interface."""
from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist

c10d: Any = dist.distributed_c10d
_thread = threading.local()


def is_building() -> bool:
    """Returns whether a new store or backend of this thread is Viaduct's own."""
    return getattr(_thread, "is_building", False)


@contextmanager
def building() -> Iterator[None]:
    default: Any = dist.group.WORLD
    device = default and default.bound_device_id
    if device:      # else PyTorch would split the default group's NCCL, which has only one site
        default.bound_device_id = None
    _thread.is_building = True
    try:
        yield
    finally:
        _thread.is_building = False
        if device:
            default.bound_device_id = device


def replace(old: Any, new: Any, store: dist.Store) -> None:
    """Puts `new` in the place of `old`, with its name, tags and backend. None only removes it."""
    world = c10d._world
    world.pg_map[old] = (world.pg_map[old][0], store)
    name = world.pg_names[old]
    c10d._unregister_process_group(name)
    if new is not None:
        c10d._register_process_group(name, new)
    for table in (world.pg_map, world.pg_names, world.pg_backend_config, world.pg_to_tag):
        entry = table.pop(old)
        if new is not None:
            table[new] = entry
    hooks = getattr(world, "pg_flight_recorder_hooks", {})
    if old in hooks and new is not None:    # destroy_process_group() looks for it under `new`
        hooks[new] = hooks.pop(old)
    for groups in world.tags_to_pg.values():
        groups[:] = [new if each is old else each for each in groups
                     if new is not None or each is not old]
