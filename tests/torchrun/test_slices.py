"""Large calls, of which each rank carries a slice, with ranks as threads."""
import collections
import random
import socket
import threading
import uuid

import pytest
import test_collectives
import torch
import torch.distributed as dist
from fake import World
from test_collectives import in_group, loopback  # noqa: F401

from viaduct.common.messages.mail import WorldLost
from viaduct.torchrun.gradients.codec import rounding
from viaduct.torchrun.group.observers import Treatment
from viaduct.torchrun.group.operations import collectives
from viaduct.torchrun.group.sums import node, sections, sliced, slices
from viaduct.torchrun.group.transport import all_reduce, between
from viaduct.torchrun.group.transport.members import Members


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    monkeypatch.setattr(slices, "SMALL_BYTES_MAX", 100)
    monkeypatch.setattr(sections, "SECTION_BYTES", 100_000)


def on_nodes(monkeypatch, homes):
    """Lets a member open the memory only of those whose index at the site has the same home."""
    own, share, open_offer = threading.local(), node.Inside.share, node._open

    def noted(inside, text):
        own.home, own.texts = homes[inside.at], share(inside, text)
        return own.texts
    monkeypatch.setattr(node.Inside, "share", noted)
    monkeypatch.setattr(node, "_open", lambda offer: open_offer(
        offer if homes[own.texts.index(offer)] == own.home else f"other-{offer}"))


def test_the_lanes_cover_a_row_once_and_are_the_same_at_all_sites():
    draw = random.Random(1)
    for _ in range(200):
        places = World(*draw.choices(range(1, 9), k=draw.randint(2, 4))).places
        order, elements = draw.sample(range(len(places)), len(places)), draw.randrange(1, 20000)
        by_site = collections.defaultdict(list)
        for place in places:
            members = Members(place, order, "")
            widths, lanes = slices.evenly(members, elements)
            assert sum(lane.end - lane.begin for lane in lanes) == widths[members.at]
            assert max(widths) - min(widths) < len(widths) * sections.ALIGN_ELEMS
            assert all(lane.peers[place.site] == members.own for lane in lanes)
            by_site[place.site] += lanes
        first, *others = map(sorted, by_site.values())
        assert all(each == first for each in others)
        assert [0, *(lane.end for lane in first)] == [*(lane.begin for lane in first), elements]


@pytest.mark.parametrize("sites, homes, as_on_gpu", [
    ((3, 2), "aaa", True), ((5, 1), "abaca", False), ((2, 1, 3), "abb", False)])
def test_drawn_calls(sites, homes, as_on_gpu, monkeypatch):
    on_nodes(monkeypatch, homes)
    test_collectives.test_drawn_calls_that_are_open_at_once(sites, as_on_gpu, monkeypatch)


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_unequal_sites_get_equal_bits_and_each_tensor_keeps_its_scale(codec, monkeypatch):
    sizes = [30001, 70, 50000, 9, 40000]
    scales = torch.tensor([1, 1e-6, 1e3, 1e-6, 1]).repeat_interleave(torch.tensor(sizes))
    values = torch.randn(6, len(scales), generator=torch.Generator().manual_seed(1)) * scales
    right = values.mean(0)
    on_nodes(monkeypatch, "aba")
    monkeypatch.setattr(collectives.Collectives, "_treatment",
                        lambda *_: Treatment(rounding(codec, sizes)))
    in_group(World(3, 1, 2),
             lambda group: group.allreduce(values[group.rank()], dist.ReduceOp.AVG).wait())
    assert all(torch.equal(each, values[0]) for each in values)
    assert ((values[0] - right) / scales).abs().max() < (1e-5 if codec == "none" else 0.02)


@pytest.mark.parametrize(("sites", "dialled"), [(2, 2), (4, 4), (8, 8), (4, 1), (8, 1), (5, 2)])
def test_the_busiest_site_sends_the_least_that_its_links_allow(sites, dialled, monkeypatch):
    monkeypatch.undo()
    given = torch.randn(sites, 1_100_000, generator=torch.Generator().manual_seed(1))
    tensors = 1 if sites == 2 else (sites - 1) / dialled + (dialled - 1) / dialled
    for codec, bits, error in ("none", 32, 1e-5), ("bf16", 16, 0.1), ("int4", 4.25, 3):
        monkeypatch.setattr(collectives.Collectives, "_treatment",
                            lambda *_, codec=codec: Treatment(rounding(codec)))
        world, values = World(*[1] * sites), given.clone()
        world.dialled = range(sites - dialled, sites)
        in_group(world, lambda group, values=values: group.allreduce(values[group.rank()]).wait())
        assert (values == values[0]).all() and (values[0] - given.sum(0)).abs().max() < error
        assert max(world.sent_bytes.values()) < 1.01 * tensors * given.shape[1] * bits / 8


def test_three_sites_send_several_sections_before_any_answer(monkeypatch):
    sent, send = collections.defaultdict(set), between.Between.send
    early, agree = {}, between.Between.agree

    def noted_send(self, *given, **more):
        sent[self.own].add(self._subject)
        send(self, *given, **more)

    def noted_agree(self):
        early.setdefault(self.own, len(sent[self.own]))
        agree(self)
    monkeypatch.setattr(between.Between, "send", noted_send)
    monkeypatch.setattr(between.Between, "agree", noted_agree)
    monkeypatch.setattr(sections, "SECTION_BYTES", 8 * all_reduce.PIECE_ELEMS)
    values = torch.ones(3, 8 * all_reduce.PIECE_ELEMS)
    in_group(World(1, 1, 1), lambda group: group.allreduce(values[group.rank()]).wait())
    assert list(early.values()) == [sliced.SECTIONS_AT_ONCE] * 3 and (values == 3).all()


@pytest.mark.parametrize("refused", [(1, 2), (1,), (2,)])
def test_a_full_backlog_holds_up_no_member(refused, monkeypatch):
    """These members find the socket of the first one full."""
    own, share, open_offer = threading.local(), node.Inside.share, node._open
    name = f"viaduct-test-{uuid.uuid4()}"

    def noted(inside, text):
        own.at, own.texts = inside.at, share(inside, text)
        return own.texts
    monkeypatch.setattr(node.Inside, "share", noted)
    monkeypatch.setattr(node, "_open", lambda offer: open_offer(
        name if own.at in refused and offer == own.texts[0] else offer))
    values = torch.ones(4, 200_000)
    with socket.socket(socket.AF_UNIX) as full, socket.socket(socket.AF_UNIX) as caller:
        full.bind(f"\0{name}")
        full.listen(0)
        caller.connect(f"\0{name}")
        in_group(World(3, 1), lambda group: group.allreduce(values[group.rank()]).wait())
    assert (values == 4).all()


def test_a_node_uses_its_rooms_again(monkeypatch):
    places, make = set(), node.Room
    monkeypatch.setattr(node, "Room", lambda file, *place: places.add(place) or make(file, *place))
    in_group(World(3, 1), lambda group: [group.allreduce(torch.ones(count)).wait()
                                         for count in (200_000, 100_000, 1000)])
    assert len(places) == 3


@pytest.mark.parametrize("odd_rank", [1, 3])
def test_no_rank_gets_a_result_of_calls_that_do_not_match(odd_rank):
    def rank(group):
        values = torch.full((200_000,), float(group.rank() == 3))
        op = dist.ReduceOp.MAX if group.rank() == odd_rank else dist.ReduceOp.SUM
        with pytest.raises(RuntimeError, match="do not match"):
            group.allreduce(values, op).wait()
        return values.unique().tolist()
    assert in_group(World(3, 1), rank) == [[0], [0], [0], [1]]


def test_the_error_of_one_slice_reaches_the_whole_site(monkeypatch):
    stretches = all_reduce.stretches

    def lose():
        raise WorldLost("a server is gone")
    monkeypatch.setattr(all_reduce, "stretches", lambda call, *given: [
        each._replace(finish=lose) if call._members.own in (3, 4) else each
        for each in stretches(call, *given)])

    def rank(group):
        with pytest.raises(WorldLost, match="a server is gone"):
            group.allreduce(torch.ones(10000)).wait()
    in_group(World(4, 1), rank)
