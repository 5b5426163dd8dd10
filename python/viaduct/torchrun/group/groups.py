"""Makes the stores and groups of one rank in a world of several sites.

A barrier waits only for GPUs that the process has opened, and the barrier of `init_process_group`
waits for none. Many programs choose their GPU later. A barrier before that choice would open GPU 0
in every rank, and take memory there.
"""
from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Callable

import torch
import torch.distributed as dist

from ...common.messages.mail import Mail
from ...common.messages.place import Place
from . import registry
from .process_group import SitesGroup
from .timeouts import native_limits, watchdog
from .transport.line import Line
from .transport.members import Members
from .transport.tunnel import LOOPBACK, Tunnel

START_LIMIT = timedelta(minutes=30)     # gloo's default
LINGER_S = 10.0
Helper = Callable[..., tuple[Any, Any]]     # PyTorch's _new_process_group_helper


def _await_members(store: dist.Store, count: int, timeout: timedelta) -> None:
    """Waits for `count` members in place of a new backend, whose own wait could not be repeated."""
    if store.add("members", 1) == count:
        store.set("complete", "")
    store.wait(["complete"], timeout)


def _gpu_type(backend: str) -> str:
    """Returns the type of device for which that backend is NCCL or its like, or nothing."""
    backends = dist.BackendConfig(dist.Backend(backend)).get_device_backend_map()
    return next((kind for kind, name in backends.items() if kind != "cpu" and name != "gloo"), "")


def _are_backends_mixed(line: Line, gpu_type: str) -> bool:
    """Returns whether some sites have NCCL, and others gloo. All members call it."""
    members, subject = line.members, "backend"
    own = bytes([bool(gpu_type and getattr(torch, gpu_type).device_count())])
    if members.own == members.here[0]:
        line.tell([each for site in members.other_sites for each in members.by_site[site]],
                  subject, own)
    return {bytes(line.hear(members.by_site[site][0], subject)[1])
            for site in members.other_sites} != {own}


class Groups:
    @registry.building()
    def __init__(self, place: Place, mail: Mail, prefix: str = "") -> None:
        """Opens the site's store. prefix: of the keys of a rank's child, in the ranks' stores."""
        self._place, self._mail, self._prefix = place, mail, prefix
        serves = not prefix and place.rank == place.ranks_of(place.site)[0]
        self._site_store = native_limits.patiently(
            dist.TCPStore, place.store_host, place.store_port, None, serves, START_LIMIT,
            wait_for_workers=False, multi_tenant=True)
        native_limits.STORES.append(self._site_store)
        self._tunnel = Tunnel(place, mail) if place.site or place.rank == 0 else None
        self._entrances: dict[int, int] = {}
        self._made: Counter[tuple[str, tuple[int, ...]]] = Counter()
        self._spanning: weakref.WeakSet[SitesGroup] = weakref.WeakSet()
        self._is_mixed = False

    def address_of(self, port: int) -> tuple[str, int]:
        """Returns the address at which this rank reaches that store of rank 0."""
        if self._place.site == 0 or self._tunnel is None:
            return self._place.store_host, port
        if port not in self._entrances:
            self._entrances[port] = self._tunnel.entrance(port)
        return LOOPBACK, self._entrances[port]

    @registry.building()
    def world_store(self, timeout: timedelta) -> dist.Store:
        store = dist.TCPStore(*self.address_of(self._place.store_port), None, False, timeout,
                              wait_for_workers=False)
        return dist.PrefixStore(self._prefix, store) if self._prefix else store

    @registry.building()
    def make(self, helper: Helper, ranks: Sequence[int], backend: str, store: dist.Store,
             name: str, **options: Any) -> tuple[Any, Any]:
        """Makes a group, as PyTorch's helper does. ranks: none for the default group."""
        place, is_default = self._place, not ranks
        ranks = tuple(ranks or range(place.size))
        if place.rank not in ranks:
            return dist.GroupMember.NON_GROUP_MEMBER, None
        self._made[name, ranks] += 1        # names come again after destroy_process_group
        members = Members(place, ranks, f"{self._prefix}{name}/{self._made[name, ranks]}")
        here = [ranks[member] for member in members.here]
        at, site_store = here.index(place.rank), dist.PrefixStore(members.key, self._site_store)
        timeout = options["timeout"]
        if "gloo" in str(dist.BackendConfig(dist.Backend(backend))):
            _await_members(site_store, len(here), timeout)
        elif members.other_sites or options.get("device_id"):       # else NCCL connects later
            _await_members(site_store, len(here), max(timeout, START_LIMIT))
        native, its_store = helper(len(here), at, [] if is_default else here, backend,
                                   site_store, name, **options)
        if not members.other_sites or isinstance(native, SitesGroup):       # found by its tag
            native_limits.adjust()
            return native, its_store
        gloo = None if len(here) == 1 else dist.ProcessGroupGloo(
            dist.PrefixStore("host", site_store), at, len(here), max(timeout, START_LIMIT))

        def split(ranks: Sequence[int], name: str, **changed: Any) -> Any:
            part, _ = self.make(helper, ranks, backend, store, name,
                                **{**options, "pg_tag": None, **changed})
            registry.replace(part, None, store)     # split_group() registers it
            return part
        its_store = dist.PrefixStore(f"{name}/", store)
        line, gpu_type = Line(self._mail, members), _gpu_type(backend)
        group = SitesGroup(line, native, gloo, its_store, timeout, split, gpu_type)
        group.set_timeout(timeout)
        if group.supports_splitting:        # else a device mesh would insist on NCCL's own split
            group.bound_device_id = native.bound_device_id
        registry.replace(native, group, its_store)
        self._spanning.add(group)
        if is_default:      # programs take init_process_group for a barrier
            group.meet()
            self._is_mixed = _are_backends_mixed(line, gpu_type)
            if self._is_mixed:      # else a mesh takes split_group at only some sites, and hangs
                group.bound_device_id = None
        group.ignores_tags = bool(gpu_type) and not self._is_mixed
        return group, its_store

    def close(self, failed: bool) -> None:
        linger_s = 0 if failed else LINGER_S
        for group in list(self._spanning):
            group.close(linger_s)
        if self._tunnel:
            self._tunnel.close(linger_s)
        watchdog.stop()
