"""Makes send and recv with NCCL, between GPUs of one site. Not run on a GPU.

A batch of the program becomes one batch of NCCL, so whatever cannot deadlock there cannot here.
"""
from __future__ import annotations

import itertools
from typing import NamedTuple

import torch
import torch.distributed as dist

from ....common.messages.mail import ANYONE
from ..running import streams
from ..running.calls import Call, Calls
from ..running.tensors import Queued, check_size, flat, is_flat, on_stream, plain, write
from ..running.work import Kernels, Work
from ..sums.nccl import Nccl
from ..transport.inside import Inside
from ..transport.members import Members
from ..transport.parcels import as_bytes
from .pairs import Pairs

QUEUE_TAG = -1      # no tag of a program


class _Transfer(NamedTuple):
    direction: str
    data: torch.Tensor
    at: int                         # the peer, among the members here
    tensor: torch.Tensor            # the program's, of which `data` may be a copy
    work: Work
    compared: Work                  # ends when both hosts have made their calls
    limit_s: float


class Neighbours:
    """Takes the calls of pairs that need no link. The hosts only compare the sizes."""

    def __init__(self, members: Members, calls: Calls, pairs: Pairs, nccl: Nccl,
                 inside: Inside) -> None:
        self._members, self._calls, self._pairs = members, calls, pairs
        self._nccl, self._inside = nccl, inside
        self._batch: list[_Transfer] = []
        self._depth = 0
        self._can_batch: bool | None = None

    def begin_batch(self) -> None:
        self._depth += 1

    def end_batch(self) -> None:
        self._depth = max(self._depth - 1, 0)
        if self._batch:
            batch, self._batch = self._batch, []
            self._follow(batch, self._nccl.transfer_all([each[:3] for each in batch]))

    def _connect(self, like: torch.Tensor, is_fresh: bool) -> bool:
        """Returns whether NCCL can take batches, for which all members here must have connected.

        NCCL demands that all ranks make a group's first batch, unless a collective came before.
        """
        if len(self._members.here) <= 2 or self._nccl.is_eager():
            return True
        if is_fresh:
            self._nccl.all_reduce(like.new_zeros(1, dtype=torch.uint8), dist.ReduceOp.SUM).wait()
        return is_fresh

    def takes(self, tensor: torch.Tensor, peer: int, is_fresh: bool) -> bool:
        """Returns whether NCCL makes a call. The peer decides alike.

        is_fresh: the program has made no collective of this group.
        """
        members = self._members
        if len(members.here) == 1 or not self._nccl.serves(tensor):
            return False
        if peer == ANYONE:
            raise RuntimeError("viaduct: NCCL has no recv from any source. Name the sender, or "
                               "export VIADUCT_NCCL=off at each site before you start Viaduct")
        if self._depth and self._can_batch is None:
            self._can_batch = self._connect(tensor, is_fresh)
        return peer != members.own and peer in members.here and (
            not self._depth or bool(self._can_batch))

    def send(self, given: torch.Tensor, to: int, limit_s: float) -> Work:
        tensor, work, at = plain(given), Work([given]), self._members.here.index(to)
        self._await_earlier(Call("send", reads=[tensor]))
        size = str(tensor.nbytes)
        told = self._pairs.queue("send", to, QUEUE_TAG, Work([]),
                                 lambda: self._inside.tell(at, size))
        self._begin(_Transfer("send", as_bytes(flat([tensor])), at, tensor, work, told, limit_s))
        work.finish()
        return work

    def receive(self, given: torch.Tensor, sender: int, limit_s: float) -> Work:
        tensor, work, at = plain(given), Work([given], limit_s), self._members.here.index(sender)
        self._await_earlier(Call("recv", writes=[tensor]))
        work.sender = sender
        row = tensor.view(-1) if is_flat([tensor]) else tensor.new_empty(tensor.numel())
        self._begin(_Transfer("recv", as_bytes(row), at, tensor, work, work, limit_s))
        streams.enter(work, object())
        return self._pairs.queue("recv", sender, QUEUE_TAG, work, lambda: check_size(
            int(self._inside.hear(at)), tensor.nbytes, self._members.describe(sender)))

    def _await_earlier(self, call: Call) -> None:
        for earlier in self._calls.before(call):
            earlier.settle()

    def _begin(self, transfer: _Transfer) -> None:
        if self._depth:
            self._batch.append(transfer)
        else:
            self._follow([transfer], self._nccl.transfer(*transfer[:3]))

    def _name(self, transfer: _Transfer) -> str:
        peer = self._members.describe(self._members.here[transfer.at])
        return f"a {transfer.direction} with {peer}"

    def _follow(self, batch: list[_Transfer], kernels: Kernels) -> None:
        name, limit_s = self._name(batch[0]), batch[0].limit_s
        count, ended = len(batch), itertools.count(1)

        def guard() -> None:        # not earlier: a peer may still wait for the link
            if next(ended) == count:
                self._nccl.guard(name, kernels, limit_s)
        for each in batch:
            each.compared.at_end(guard)
            each.work.kernels.append(kernels if is_flat([each.tensor])
                                     else self._follow_copy(each, kernels))

    def _follow_copy(self, transfer: _Transfer, kernels: Kernels) -> Kernels:
        """Keeps a copy until NCCL is done with it. NCCL keeps it only until any stream waits."""
        with on_stream(self._name(transfer), [transfer.data, transfer.tensor]):
            kernels.wait()
            if transfer.direction == "recv":
                write([transfer.tensor], transfer.data, "NCCL")
            return Queued(transfer.data.device)
