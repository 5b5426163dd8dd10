"""Finds which ranks of a site have different samples, and carries their small messages."""
from __future__ import annotations

import atexit
import contextlib
import itertools
import json
import os
import struct
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypedDict

import torch
import torch.distributed as dist

from ...common.tensors.local_shards import reshard
from . import models

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

# in texts of gloo, which raises plain RuntimeErrors when a link breaks
LOST = ("gloo/transport", "Connection closed by peer", "Connection reset by peer")
# Ranks wait here while another site is away. A rank that dies closes its sockets, which ends it.
WAIT = timedelta(days=365)
NCCL_WAIT = timedelta(days=24)      # its milliseconds fit into 32 bits
VOTE_WAIT = timedelta(seconds=10)
LENGTH = struct.Struct("<Q")
ROOM_BYTES, MOST_ROOM_BYTES = 2048, 1 << 16     # of a message's first collective
_serial = itertools.count()


def lost_peer(why: BaseException | None) -> bool:
    """Returns whether this exception or its cause only says that a rank of the site is gone."""
    seen = set()
    while why is not None and id(why) not in seen:
        seen.add(id(why))
        text = str(why) if isinstance(why, RuntimeError) else ""
        # gloo also reports messages of the wrong size from its transport: a mistake of the script
        if "enforce fail" not in text and any(word in text for word in LOST):
            return True
        if isinstance(why, getattr(dist, "DistError", ())) and not any(
                word in text for word in ("ncclInvalidUsage", "ncclInvalidArgument")):
            return True
        why = why.__cause__
    return False


def _start() -> None:
    """Starts torch.distributed from torchrun's variables. NCCL connects at its first use."""
    has_nccl = torch.cuda.is_available() and dist.is_nccl_available()
    # In a run, coordinator.step_timeout ends a wait that is in vain.
    wait = (NCCL_WAIT if has_nccl else WAIT) if os.environ.get("VIADUCT_RUN") else None
    dist.init_process_group("cpu:gloo,cuda:nccl" if has_nccl else "gloo", timeout=wait)


def _tensor(data: bytearray) -> torch.Tensor:
    return torch.frombuffer(data, dtype=torch.uint8)


class Site:
    """Connects this rank with the other ranks of its site.

    All ranks make it at the same place of the script, and call its methods in the same order, from
    one thread at a time.
    data_mesh: the 1-D DeviceMesh or the ProcessGroup over which samples differ.
    """

    lost_peer = staticmethod(lost_peer)

    def __init__(self, model: torch.nn.Module,
                 data_mesh: DeviceMesh | dist.ProcessGroup | None = None) -> None:
        self.model, self.has_mesh = model, data_mesh is not None
        self._group: Any = None
        self._store: Any = None
        self._vote = ""     # the key of the latest
        self._room_bytes = {"gather": ROOM_BYTES, "broadcast": ROOM_BYTES}
        self._pid, self._started = os.getpid(), None
        if int(os.environ.get("WORLD_SIZE") or 1) > 1 and not dist.is_initialized():
            _start()
            self._started = dist.group.WORLD
        several = dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank() if several else 0
        self.size: int = dist.get_world_size() if several else 1
        self.local_rank = int(os.environ.get("LOCAL_RANK", self.rank))
        self.local_size = int(os.environ.get("LOCAL_WORLD_SIZE", self.size))
        if self.size > 1:
            # Not new_group(): this one outlasts the script's destroy_process_group().
            store = dist.PrefixStore(f"viaduct/{next(_serial)}",
                                     dist.distributed_c10d._get_default_store())
            self._group = dist.ProcessGroupGloo(store, self.rank, self.size, WAIT)
            self._store = dist.PrefixStore("votes", store)
            atexit.register(self._exit)
        found = self.share(lambda: self._describe(data_mesh))
        _check_ignored(found)
        #: Only the names and shapes of the parameters say that the ranks hold replicas.
        self.assumes_replicas = self.size > 1 and not any(
            each["data"] or each["peers"] for each in found)
        self.data_rank, self.data_size = _data_place(found, self.rank)
        self.data_ranks = [each["data"][0] if each["data"] else i for i, each in enumerate(found)]

    def _describe(self, data_mesh: DeviceMesh | dist.ProcessGroup | None) -> Description:
        reshard(self.model)
        models.check_model(self.model)
        return {"data": _place_in(data_mesh),
                "names": sorted(name for name, _ in models.named(self.model)),
                "peers": models.peers(self.model),
                "ignored": models.ignored_by_ddp(self.model),
                "doubt": models.not_data_parallel(self.model, self.size) if self.size > 1 else ""}

    def check_stages(self) -> None:
        """Refuses pipeline stages that look like replicas. They may be made after the join."""
        if not self.has_mesh and models.is_pipelined(self.model):
            raise ValueError(
                "the ranks hold stages of a pipeline whose parameters have the same names, and "
                "would be averaged. Let the stages keep the names of the whole model (an "
                'nn.ModuleDict does), and call viaduct.join(model, data_mesh=mesh["dp"]).')

    def share(self, make: Callable[[], object]) -> list[Any]:
        """Returns each rank's make(), sent as JSON.

        A ValueError on one rank is raised on all: none waits.
        """
        try:
            mine = [None, make()]
        except ValueError as why:
            mine = [str(why), None]
        found = [json.loads(data) for data in self.gather(json.dumps(mine).encode())]
        for rank, (problem, _) in enumerate(found):
            if problem is not None:
                everywhere = all(other == problem for other, _ in found)
                raise ValueError(problem if everywhere else f"rank {rank}: {problem}")
        return [value for _, value in found]

    def gather(self, data: bytes) -> list[bytes]:
        """Returns each rank's data, by rank."""
        if self.size == 1:
            return [bytes(data)]
        room = self._room_bytes["gather"]
        heads = self._all_gather(LENGTH.pack(len(data)) + data[:room], LENGTH.size + room)
        lengths = [LENGTH.unpack_from(head)[0] for head in heads]
        found = [bytes(head[LENGTH.size:LENGTH.size + n]) for head, n in zip(heads, lengths)]
        if max(lengths) > room:
            tails = self._all_gather(data[room:], max(lengths) - room)
            found = [head + tail[:n - len(head)] for head, tail, n in zip(found, tails, lengths)]
            self._widen("gather", max(lengths))
        return found

    def broadcast(self, data: bytes, source: int = 0) -> bytes:
        """Returns the data of rank `source`."""
        if self.size == 1:
            return bytes(data)
        room = self._room_bytes["broadcast"]
        data = data if self.rank == source else b""
        head = self._broadcast(LENGTH.pack(len(data)) + data[:room], LENGTH.size + room, source)
        length = LENGTH.unpack_from(head)[0]
        found = bytes(head[LENGTH.size:LENGTH.size + length])
        if length > room:
            found += self._broadcast(data[room:], length - room, source)
            self._widen("broadcast", length)
        return found

    def barrier(self) -> None:
        if self.size > 1:
            self.collective("barrier", dist.BarrierOptions())

    def all_come(self, key: str) -> bool:
        """Returns whether all ranks call this with the key, which is new, within VOTE_WAIT.

        No collective: a rank may stay away. All that ask get the same answer, as the first one
        written counts.
        """
        store, before, self._vote = self._store, self._vote, key
        try:
            is_last = store.add(f"{key}/ranks", 1) == self.size
            if not is_last:
                with contextlib.suppress(RuntimeError):     # the time is over
                    store.wait([key], VOTE_WAIT)
            answer = store.compare_set(key, "", "yes" if is_last else "no")
            if is_last:     # a store without libuv may wake the others only for this
                store.set(key, answer)
            for old in (before, f"{before}/ranks") if is_last and before else ():
                store.delete_key(old)
        except RuntimeError:        # the store's rank has died, which the next collective tells
            return False
        return bool(answer == b"yes")

    def _widen(self, kind: str, length: int) -> None:
        """Makes room, so that the next message of this length takes one collective.

        The room is equal on all ranks.
        """
        if length <= MOST_ROOM_BYTES:
            self._room_bytes[kind] = 1 << length.bit_length()

    def collective(self, name: str, *arguments: object) -> None:
        """Runs a method of the site's gloo group to its end."""
        group = self._group     # if close() in another thread freed it, it would wait for this
        if group is None:
            raise RuntimeError("this rank has left the run, and cannot reach the others any more")
        getattr(group, name)(*arguments).wait()

    def _all_gather(self, data: bytes, length: int) -> list[bytearray]:
        found = [bytearray(length) for _ in range(self.size)]
        self.collective("allgather", [[_tensor(each) for each in found]],
                        [_tensor(bytearray(data).ljust(length, b"\0"))])
        return found

    def _broadcast(self, data: bytes, length: int, source: int) -> bytearray:
        found = bytearray(data).ljust(length, b"\0")
        options = dist.BroadcastOptions()
        options.rootRank = source
        self.collective("broadcast", [_tensor(found)], options)
        return found

    def close(self) -> None:
        """Drops the site's own group, without a collective.

        torch.distributed stays, as the script may use it after the loop.
        """
        self._group = self._store = None

    def _exit(self) -> None:
        """Ends the process groups when the process exits.

        A thread of gloo that frees a tensor while the interpreter ends aborts the process, so the
        groups end first. A forked child does not have these threads and would wait for them.
        """
        if os.getpid() != self._pid:
            return
        self.close()
        started, self._started = self._started, None
        if started is not None and dist.is_initialized() and dist.group.WORLD is started:
            # NCCL's teardown may wait for ranks that have died.
            if not torch.cuda.is_initialized():
                dist.destroy_process_group()


class Description(TypedDict):
    """Holds what a rank tells the others about its part of the model."""

    data: Any       # its index among the data ranks and their number, if the script names a mesh
    names: list[str]
    peers: list[int]
    ignored: list[str]
    doubt: str      # why it may not be data parallel


def _place_in(data_mesh: Any) -> tuple[int, int] | None:
    if data_mesh is None:
        return None
    if hasattr(data_mesh, "get_coordinate"):
        if data_mesh.ndim != 1:
            raise ValueError(f"data_mesh has {data_mesh.ndim} dimensions. Give the one over which "
                             'samples differ, as in data_mesh=mesh["dp"]; join several with '
                             'mesh["replicate", "shard"]._flatten().')
        if data_mesh.get_coordinate() is not None:
            return data_mesh.get_coordinate()[0], data_mesh.size()
    elif isinstance(data_mesh, dist.ProcessGroup):
        return data_mesh.rank(), data_mesh.size()
    raise ValueError("data_mesh must be a DeviceMesh of one dimension or a ProcessGroup, and "
                     f"contain this rank; it is {data_mesh!r}.")


def _check_ignored(found: list[Description]) -> None:
    for name, holders in Counter(name for each in found for name in each["ignored"]).items():
        if holders > 1:
            raise ValueError(f"DDP ignores '{name}', so it differs between the ranks, but it has "
                             "the same name on each and would be averaged. Give each rank's a name "
                             "of its own (an nn.ModuleDict keyed by the expert's number) or make "
                             "it a DTensor. If it is equal on all ranks, take it off DDP's list.")


def _check_namesakes(found: list[Description]) -> None:
    """Refuses tensors of one name on ranks that have the same samples, but are no known peers.

    Ranks with the same samples divide the model. Where PyTorch does not know of that, tensors of
    one name are most likely different layers or slices, which must not be averaged.
    """
    first: dict[tuple[int, str], int] = {}
    for rank, each in enumerate(found):
        peers = {rank, *each["peers"]}
        for name in each["names"]:
            other = first.setdefault((each["data"][0], name), rank)
            if other not in peers:
                raise ValueError(
                    f"ranks {other} and {rank} have the same samples and both have '{name}', which "
                    "would be treated as one tensor. Let pipeline stages keep the names of the "
                    "whole model (an nn.ModuleDict does), with a name for each copy of a tied "
                    "weight, and make slices DTensors. If these ranks do hold copies, as in "
                    "context parallelism, apply DDP or fully_shard over them.")


def _data_place(found: list[Description], rank: int) -> tuple[int, int]:
    """Returns this rank's index among those with different samples, and their number."""
    places = [each["data"] for each in found]
    if not any(places):
        doubt = next((each["doubt"] for each in found if each["doubt"]), "")
        if not doubt and any(each["names"] != found[0]["names"] for each in found):
            doubt = "the ranks have parameters of different names"
        if doubt:
            raise ValueError(f"cannot tell which ranks have different samples: {doubt}. Say it: "
                             'viaduct.join(model, data_mesh=mesh["dp"]), with a DeviceMesh of one '
                             "dimension or a ProcessGroup. Where all ranks have the same samples, "
                             "that dimension has size 1.")
        return rank, len(found)
    if not all(places) or {tuple(place) for place in places} != {
            (index, places[0][1]) for index in range(places[0][1])}:
        raise ValueError("each rank must give a data_mesh, and all of the same size; their "
                         f"(index, size) are {places}.")
    _check_namesakes(found)
    return places[rank][0], places[rank][1]
