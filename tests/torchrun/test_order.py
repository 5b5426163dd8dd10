"""Every way in which a result crosses between sites carries the folder's token."""
import random
import threading
import time
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from fake import World
from fake_folder import Folder
from test_collectives import LARGE, in_group, loopback  # noqa: F401

from viaduct.torchrun.gradients.codec import rounding
from viaduct.torchrun.gradients.peers import Peers, Position
from viaduct.torchrun.group.observers import TOKEN_BYTES_MAX, Treatment
from viaduct.torchrun.group.operations import collectives
from viaduct.torchrun.group.running.calls import Call
from viaduct.torchrun.group.running.work import Work
from viaduct.torchrun.group.sums import device_sum, slices
from viaduct.torchrun.group.transport import order
from viaduct.torchrun.group.transport.tunnel import LOOPBACK, Tunnel


@pytest.fixture
def folder(monkeypatch):
    return Folder(monkeypatch)


def at_sites(folder, world, function):
    def rank(group):
        folder.enter(world.places[group.rank()].site)
        return function(group)
    return in_group(world, rank)


def many(group, count):
    return list(torch.ones(group.size(), count))


def on_device(group, count):
    row = torch.ones(count + 1)
    return group._calls.start(Call("sum"), Work([]), 60, lambda turn: device_sum.all_reduce(
        turn, row, torch.Tensor.add_, rounding("int8")))


CALLS = {
    "all_reduce": lambda group, count: group.allreduce(torch.ones(count)),
    "reduce_scatter": lambda group, count: group.reduce_scatter([torch.ones(count)],
                                                                many(group, count)),
    "all_gather": lambda group, count: group.allgather(many(group, count), torch.ones(count)),
    "all_to_all": lambda group, count: group.alltoall(many(group, count), many(group, count)),
    "sparse": lambda group, count: group.allreduce(torch.ones(count).to_sparse()),
    "device_sum": on_device,
    "reduce": lambda group, count: group.reduce(torch.ones(count), 1),
    "gather": lambda group, count: group.gather(many(group, count), torch.ones(count), 1),
    "broadcast": lambda group, count: group.broadcast(torch.ones(count), 1),
    "scatter": lambda group, count: group.scatter(torch.ones(count), many(group, count), 1),
    "barrier": lambda group, count: group.barrier(),
    "monitored": lambda group, count: group.monitored_barrier(),
}
TAKERS = {"reduce": [0], "gather": [0], "broadcast": [1, 2], "scatter": [1, 2], "barrier": [],
          "monitored": []}


@pytest.mark.parametrize("count", [0, 20000])
@pytest.mark.parametrize("name", CALLS)
def test_a_collective_orders_the_files_of_all_members(folder, name, count):
    def rank(group):
        time.sleep(0.02 * (group.rank() == 1))      # its site's token must wait for it
        folder.write(group.rank())
        if work := CALLS[name](group, count):
            work.wait()
        return folder.names()
    assert at_sites(folder, World(2, 1, 1), rank) == [set("0123")] * 4
    assert sorted(folder.departures) == [0, 1, 2]
    assert folder.intakes == {site: [1, -1] for site in TAKERS.get(name, range(3)) if count}


@pytest.mark.parametrize("name", ["all_reduce", "reduce_scatter", "all_gather"])
def test_a_call_in_slices_orders_them_too(folder, name, monkeypatch):
    monkeypatch.setattr(slices, "SMALL_BYTES_MAX", 0)
    test_a_collective_orders_the_files_of_all_members(folder, name, 40000)


def test_pairs_order_the_files_by_way_of_third_ranks(folder):
    def rank(group):
        folder.write(own := group.rank())
        if own:
            group.recv_anysource(torch.ones(LARGE)).wait()
        names = folder.names()
        if own < 3:
            group.send(torch.ones(LARGE), own + 1).wait()
        return names
    assert at_sites(folder, World(1, 2, 1), rank)[::3] == [{"0"}, set("0123")]
    assert folder.departures == [0, 1]
    assert folder.intakes == {1: [1, -1], 2: [1, -1]}


def test_a_sum_inside_the_site_orders_nothing(folder, monkeypatch):
    monkeypatch.setattr(collectives.Collectives, "_treatment", lambda *_: Treatment(inside=True))
    at_sites(folder, World(2, 1), lambda group: group.allreduce(torch.ones(LARGE)).wait())
    assert not folder.departures and not folder.intakes


def test_files_yield_while_a_site_still_sends_but_not_for_a_late_one(folder):
    world = World(1, 1)

    def rank(group):
        if group.rank() == 0:
            return group.allreduce(torch.ones(LARGE)).wait()
        while world.sent_bytes[0] < 4 * LARGE:
            time.sleep(0.01)
        assert not folder.intakes
        world.bulk_flows.clear()
        work = group.allreduce(torch.ones(LARGE))
        while folder.intakes != {0: [1], 1: [1]}:
            time.sleep(0.01)
        world.bulk_flows.set()
        return work.wait()
    at_sites(folder, world, rank)
    assert folder.intakes == {0: [1, -1], 1: [1, -1]}


@pytest.mark.parametrize("method", ["departs", "arrives"])
def test_an_error_of_the_folder_reaches_all_members(folder, method):
    def fail(*_):
        raise OSError("the disk is full")
    setattr(folder, method, fail)

    def rank(group):
        folder.write("file")
        with pytest.raises(RuntimeError, match="the disk is full"):
            group.allreduce(torch.ones(LARGE)).wait()
    at_sites(folder, World(2, 1), rank)
    assert not any(map(sum, folder.intakes.values()))


def test_the_store_orders_the_files_in_both_directions(folder):
    server = dist.TCPStore(LOOPBACK, 0, None, True, wait_for_workers=False)
    value, done = bytes(range(256)) * 1000, threading.Barrier(4)

    def rank(place, mail):
        folder.enter(place.site)
        tunnel = Tunnel(place, mail) if place.rank != 1 else None
        store = dist.TCPStore(LOOPBACK, tunnel.entrance(server.port) if place.site else server.port)
        turn = [1, 2, 3, 0].index(place.rank)
        got = store.get(str(turn - 1)) if turn else value
        names = folder.names()
        folder.write(turn)
        store.set(str(turn), got)
        done.wait(60)
        return got == value and names
    assert World(2, 1, 1).run(rank) == [set("012"), set(), set("0"), set("01")]


def test_the_open_changes_of_local_steps_order_the_files(folder):
    done = threading.Barrier(2)

    def rank(place, mail):
        folder.enter(place.site)
        replicas = SimpleNamespace(place=place, sites={0: [0], 1: [1]}, leads=True)
        peers = Peers(mail, "model", replicas,
                      lambda _: {"w": torch.ones(LARGE, dtype=torch.uint8)})
        folder.write(place.rank)
        peers.advance(Position(1, 1))
        got = peers.fetch(0, peers.position)[1 - place.site]["w"].sum().item(), folder.names()
        done.wait(60)
        return got
    assert World(1, 1).run(rank) == [(LARGE, set("01"))] * 2
    assert folder.intakes == {0: [1, -1], 1: [1, -1]}


def test_fuzz_stamps():
    draw, refused = random.Random(1), 0
    for _ in range(2000):
        message = bytes(draw.choices(b"a\n\xff", [300, 2, 1], k=draw.randrange(400)))
        try:
            token, rest = order.split(message)
            assert len(token) <= TOKEN_BYTES_MAX and token.encode() + b"\n" + rest == message
        except ValueError:
            refused += 1
    assert 0 < refused < 2000
