"""Makes the process that first asks for a process group this rank of the world."""
from __future__ import annotations

import atexit
import inspect
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Callable

import torch
import torch.distributed as dist

from .. import listening, patches
from ..common.messages.mail import Mail, WorldLost
from ..common.messages.place import Place, from_environment
from . import channel, children, file_stores
from .entry import one_node, start
from .group import registry
from .group.operations import batches
from .group.running import callbacks, streams
from .group.timeouts import native_limits
from .group.transport.tunnel import LOOPBACK, NEAR_PORTS

if TYPE_CHECKING:
    from ..common.messages.post import Post
    from .group.groups import Groups

Original = Callable[..., Any]
PROGRAMS = 0        # the channel of a Post
COUNT_EVERY_S = 0.5
STORE_LIMIT = timedelta(minutes=5)      # TCPStore's default


def _attach(place: Place) -> None:
    """Attaches the checks, the folder and the hooks for gradients to this rank, once."""
    start.attach()
    from .equal import attach as equal
    from .folder import attach as folder
    from .gradients import attach as gradients
    from .layout import survey
    from .lending import attach as lending
    from .sight import probe
    if place.size > 1:
        probe.attach(place.rank, place.size)
    equal.attach(place, mail)
    folder.attach(place)
    survey.attach(place, mail)
    gradients.attach(place, mail)
    lending.attach(place, mail)


def _is_at_rank_0(place: Place, host: str | None, port: int, size: int | None) -> bool:
    """Returns whether the program means a store at rank 0.

    MASTER_ADDR is often loopback, which says little.
    """
    if port == place.store_port:
        return True
    if size is not None and size > 0:
        return size == place.size and host in (place.store_host, "localhost", LOOPBACK)
    return host == place.store_host and (host != LOOPBACK
                                         or abs(port - place.store_port) < NEAR_PORTS)


def _is_master_address(host: str | None, port: int) -> bool:
    """Returns whether host and port equal MASTER_ADDR and MASTER_PORT.

    A program may give its child the address that rank 0 has broadcast.
    """
    return (host, str(port)) == (os.environ.get("MASTER_ADDR"), os.environ.get("MASTER_PORT"))


class _Rank:
    def __init__(self, place: Place) -> None:
        self.place = place
        self.post: Post | None = None
        self._groups: Groups | None = None
        self._pid = 0       # of the process that has joined
        self._greeting: children.Greeting | None = None     # in a child of the rank
        self._left = threading.Event()

    def _refuse(self, what: str, way_out: str) -> None:
        channel.fail(f"the program {what}. That would bypass Viaduct, and not reach the other "
                     f"sites. {way_out}")

    def _is_child(self) -> bool:
        return self._greeting is not None if self._pid else start.is_child()

    def _check(self, rank: int, size: int) -> None:
        place = self.place
        if rank not in (-1, place.rank) or size not in (-1, place.size):
            if self._is_child():
                self._refuse(f"asks for rank {rank} of {size} in a child of rank {place.rank} of "
                             f"{place.size}", "Give it a group of all ranks, or use a thread. If "
                             "the program spawns its ranks, let it take RANK and WORLD_SIZE from "
                             "its environment instead.")
            if not self._pid:
                one_node.begin_again_if_local(rank, size, torch.cuda.device_count())
            self._refuse(f"asks for rank {rank} of {size} in the process that is rank {place.rank} "
                         f"of {place.size}", "Let it take RANK and WORLD_SIZE from its "
                         "environment, as under torchrun with several nodes.")

    def _join(self, timeout: timedelta) -> Groups:
        if self._pid not in (0, os.getpid()):
            self._refuse("makes a process group in a fork of a rank", "Make it in the rank itself.")
        if self._groups is None:
            from ..common.messages.post import Post
            from .group.groups import Groups
            from .group.running import deferred
            is_rank = start.claim()
            callbacks.install()
            streams.install()
            deferred.install()
            native_limits.install()
            self._pid = os.getpid()
            self.post = Post(self.place, PROGRAMS if is_rank else children.CHANNEL)
            # The observers come before the groups, whose tunnel may bring tokens at once.
            if is_rank:
                _attach(self.place)
                self._groups = Groups(self.place, self.post)
                threading.Thread(target=self._count, name="viaduct-count", daemon=True).start()
            else:
                children.attach(self.place)
                self._greeting = children.meet(self.place, self.post, timeout.total_seconds())
                self._groups = Groups(self.place, self.post, f"child-{self._greeting.nonce}/")
        return self._groups

    def _count(self) -> None:
        while self.post and not self._left.wait(COUNT_EVERY_S):
            channel.sent(self.post.sent_bytes)

    def leave(self, failed: bool = False) -> None:
        if self._pid != os.getpid() or self._left.is_set() or not self._groups or not self.post:
            return
        self._left.set()
        self._groups.close(failed or hasattr(sys, "last_value"))
        if not self._greeting:
            channel.sent(self.post.sent_bytes)
        with suppress(WorldLost):
            self.post.close()

    # ---- what the patches call ----
    def exit(self, original: Original, status: int) -> None:
        try:
            self.leave(failed=status != 0)
        finally:
            original(status)

    def rendezvous(self, original: Original, url: str, rank: int, size: int | None,
                   **options: Any) -> Iterator[tuple[dist.Store, int, int]]:
        self._check(rank, size or -1)
        if rank == -1 and self._is_child():     # its variables may describe a smaller group
            self._check(int(os.environ.get("RANK", -1)), int(os.environ.get("WORLD_SIZE", -1)))
        timeout = options.get("timeout") or dist.default_pg_timeout
        store = self._join(timeout).world_store(timeout)
        yield store, self.place.rank, self.place.size

    def new_group(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        options = inspect.signature(original).bind(*arguments, **keywords).arguments
        size, rank, ranks, backend, store, name = (options.pop(key) for key in list(options)[:6])
        if backend == "fake":       # it sends nothing, by design
            return original(*arguments, **keywords)
        if len(self.place.sites) == 1:
            if not self._pid:
                self._pid = os.getpid()
                _attach(self.place)
            return original(*arguments, **keywords)
        if "mpi" in backend:
            self._refuse("asks for the backend mpi", "Use nccl or gloo.")
        if not ranks:
            self._check(rank, size)
        return self._join(options["timeout"]).make(original, ranks, backend, store, name, **options)

    def new_store(self, original: Original, store: dist.Store, *arguments: Any,
                  **keywords: Any) -> None:
        place = self.place
        given = {**dict(zip(listening.STORE_ARGUMENTS, arguments)), **keywords}
        host, port, size = given.get("host_name"), given.get("port", 0), given.get("world_size")
        if not registry.is_building() and (_is_at_rank_0(place, host, port, size) or (
                _is_master_address(host, port) and size in (None, -1, place.size)
                and self._is_child())):
            groups = self._join(given.get("timeout", STORE_LIMIT))
            if self._greeting and port == self._greeting.store_port:
                given["port"] = place.store_port
            if given["port"] == place.store_port or not given.get("is_master"):
                given["host_name"], given["port"] = groups.address_of(given["port"])
                given["is_master"] = False
        original(store, **given)

    def new_backend(self, original: Original, backend: object, *arguments: Any,
                    **keywords: Any) -> None:
        size: Sequence[int] = arguments[2:3] or [keywords.get("size", 1)]
        if size[0] > 1 and not registry.is_building():
            self._refuse(f"builds a {type(backend).__name__} of {size[0]} ranks by itself",
                         "Use torch.distributed.new_group.")
        original(backend, *arguments, **keywords)

    def record(self, original: Original, group: object, config: object, ranks: list[int]) -> None:
        if type(group) is dist.ProcessGroup:
            site = list(self.place.ranks_of(self.place.site))
            original(group, config, ranks if dist.is_initialized() else site)

    def init_rpc(self, original: Original, *arguments: Any, **keywords: Any) -> None:
        self._refuse("starts torch.distributed.rpc", "Run it at one site.")


_rank: _Rank | None = None


def mail() -> Mail:
    """Returns the Mail of a rank that has joined a world of several sites.

    It stays open until the rank's last exit handler.
    """
    assert _rank and _rank.post
    return _rank.post


def install() -> None:
    """Takes over the creation of process groups.

    Each Python process of the program calls this, once it has imported torch.
    """
    global _rank
    if _rank or not dist.is_available():
        return
    _rank = _Rank(from_environment())
    patches.wrap("torch.distributed.distributed_c10d:_new_process_group_helper", _rank.new_group)
    listening.install(_rank.place.store_host)
    if len(_rank.place.sites) == 1:
        return
    atexit.register(_rank.leave)        # early, so that it follows the program's own handlers
    patches.wrap("os:_exit", _rank.exit)
    patches.wrap("torch.distributed.rendezvous:_rendezvous_helper", _rank.rendezvous)
    patches.wrap("torch.distributed:TCPStore.__init__", _rank.new_store)
    for name in patches.BACKENDS:
        if hasattr(torch._C._distributed_c10d, name):
            patches.wrap(f"torch._C._distributed_c10d:{name}.__init__", _rank.new_backend)
    if hasattr(registry.c10d, "_maybe_attach_flight_recorder"):
        patches.wrap("torch.distributed.distributed_c10d:_maybe_attach_flight_recorder",
                     _rank.record)
    patches.wrap("torch.distributed.rpc:init_rpc", _rank.init_rpc)
    file_stores.install()
    batches.install()
