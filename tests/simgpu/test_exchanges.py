"""The way from a GPU to the link and back."""
import ctypes
import mmap
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from loop import own_runs

import simgpu
from viaduct.common.native.link import ENCODINGS
from viaduct.common.settings import Settings
from viaduct.common.tensors import devices
from viaduct.loop.mesh import batching
from viaduct.loop.mesh.site import Site
from viaduct.loop.mesh.sums import Sums
from viaduct.loop.sync.exchange import dense_exchange
from viaduct.loop.sync.exchange.device_boxes import Copy, DeviceBoxes
from viaduct.loop.sync.exchange.exchanges import Sum
from viaduct.loop.sync.exchange.group import Group
from viaduct.loop.sync.exchange.topk_exchange import TopKExchange
from viaduct.loop.sync.notes import Note

LOCAL = {"mode": "local", "every": 4, "growth": 0}


def new_box(size_bytes):
    return torch.frombuffer(mmap.mmap(-1, size_bytes), dtype=torch.uint8)


def there_and_back(device, seed, switches):
    simgpu.switch(**switches)
    draws, boxes, box = random.Random(seed), DeviceBoxes(), new_box(64 * mmap.PAGESIZE)
    half_bytes = len(box) // 2
    with simgpu.counted() as counts:
        for turn in range(30):
            values = torch.randint(256, (draws.randint(2, 3 * mmap.PAGESIZE),)).byte()
            first, cut = draws.randrange(half_bytes - len(values)), draws.randrange(1, len(values))
            address, back = box.data_ptr() + first, torch.empty_like(values, device=device)
            copies = [Copy(address, 0, cut), Copy(address + cut, cut, len(values) - cut)]
            with boxes.copying(device):
                for copy in copies:
                    boxes.to_host(values.to(device), [copy], pins=turn % 2 == 0)
            assert ctypes.string_at(address, len(values)) == bytes(values.tolist())
            with boxes.copying(device):
                boxes.to_device(back, copies, pins=False)
            box.zero_()
            assert torch.equal(back.cpu(), values)
    assert counts["registered_bytes"] <= half_bytes
    boxes.release()
    is_free = devices.Pinned(device, box.data_ptr(), len(box)).is_pinned
    assert is_free == bool(counts["to_host_pinned_bytes"]) == switches.get("pinning", True)
    return [text.partition(" (")[0] for text in devices.fallbacks]


@pytest.mark.parametrize(("switches", "notices"), [
    ({}, []), ({"pinning": False}, ["cannot pin host memory"]),
    ({"streams": False}, ["cannot make a stream"])])
def test_copies_arrive_whatever_is_pinned(seed, switches, notices):
    assert simgpu.ranks(1, there_and_back, seed, switches) == [notices]


def sums_of(device, elements):
    model = torch.nn.ParameterList([torch.empty(elements, device=device)])
    return Sums(Site(model), dict(model.named_parameters())), {"0": model[0].detach()}


def cost_of_exchange(device, codec, bits):
    simgpu.switch(stored_bytes=1024)
    elements = 1 << 27
    sums, values = sums_of(device, elements)
    box, each = new_box(4 * elements), sums.chunks[0][1]
    chunk = box.view(torch.float32).split(each).__getitem__
    exchanges = SimpleNamespace(
        boxes=DeviceBoxes(), outbox=chunk, link=SimpleNamespace(encoding=ENCODINGS[codec]),
        send_before=lambda *_: None,
        codebox=lambda index: box.data_ptr() + int(index * each * bits / 8))
    with simgpu.counted() as counts:
        dense_exchange.collect(sums, exchanges, values, scale=1, names=["0"], raw=False)
        dense_exchange.deliver(sums, exchanges, Sum({}, chunk, None, True), into=values, scale=0.5,
                               names=["0"], raw=False)
    assert counts["beside:to_host_pinned_bytes"] == elements * bits / 8
    assert counts["to_device_pinned_bytes"] == 4 * elements
    assert not counts["to_host_pageable_bytes"] and not counts["to_device_pageable_bytes"]
    assert counts["waits"] <= 3 + len(sums.batches(["0"]))
    assert counts["copies"] <= 32 and counts["kernels"] <= 250, counts
    assert torch.sim.max_memory_allocated() - 4 * elements < 400e6


@pytest.mark.parametrize(("codec", "bits"), [("none", 32), ("bf16", 16), ("int8", 8.125),
                                             ("int4", 4.25)])
def test_only_encoded_bytes_reach_the_host(codec, bits):
    simgpu.ranks(1, cost_of_exchange, codec, bits)


def landed_when_sent(device, waits):
    batching.BATCH_ELEMENTS = 1 << 14
    sums, values = sums_of(device, 1 << 16)
    values["0"].fill_(1)
    box, each, found = new_box(4 << 16), sums.chunks[0][1], []

    def send_before(chunk, _share):
        found.append(set((ctypes.c_float * (chunk * each)).from_address(box.data_ptr())) == {1})

    exchanges = SimpleNamespace(boxes=DeviceBoxes(), send_before=send_before,
                                outbox=box.view(torch.float32).split(each).__getitem__,
                                link=SimpleNamespace(encoding=ENCODINGS["none"]))
    if not waits:
        exchanges.boxes.wait = lambda _: None
    dense_exchange.collect(sums, exchanges, values, scale=1, names=["0"], raw=False)
    torch.sim.synchronize()
    return found


@pytest.mark.parametrize("waits", [True, False])
def test_a_batch_goes_to_the_link_when_it_has_landed(waits):
    assert simgpu.ranks(1, landed_when_sent, waits) == [[waits] * 3]


def test_pieces_overlap_from_gpu_to_gpu_and_a_killed_round_leaves_nothing(workspace, forked):
    own_runs.completed(own_runs.write_spec(
        workspace, Path(__file__).with_name("overlap_job.py"), workspace, ranks=(2, 1)))
    assert (workspace / "killed").exists() and not list(workspace.glob("wrong-*"))


@pytest.mark.full
def test_a_sum_with_new_weights_never_takes_gradients_that_an_early_one_replaced(workspace, forked):
    own_runs.completed(own_runs.write_spec(
        workspace, Path(__file__).with_name("reweighted_job.py"), workspace))
    for site, starts in ("a", [0, 7]), ("b", [0]):
        lines = [line.split(maxsplit=2) for line in (workspace / site).read_text().splitlines()]
        assert {(int(step), mean) for _, step, mean in lines} == {
            (step, "14.0" if 3 <= step < 7 else "12.0") for step in range(9)}
        first_by = {int(step): pid for pid, step, _ in reversed(lines)}
        assert [step for step in range(9) if first_by[step] != first_by.get(step - 1)] == starts


def refuse_damaged(device):
    sums, values = sums_of(device, 100)
    exchange = TopKExchange(sums, 0.1)
    total = Sum({}, None, lambda *_: -torch.ones(exchange.words[0]), False)
    with pytest.raises(RuntimeError, match="from site b cannot be decoded: it has a negative size"):
        exchange.deliver(None, total, {"b": 1}, into=values, scale=1, names=["0"])


def test_a_damaged_code_does_not_reach_the_gpu():
    simgpu.ranks(1, refuse_damaged)


def pace_of_one_reader(_device):
    site = Site(torch.nn.Module())
    site.data_rank, site.data_size = 0, 1       # as with tensor parallelism
    group = Group(Settings(), site, [("", 1)], names=[], sums=None, topk=None, exchanges=None)
    mine = Note({"kind": "gather", "step": 0, "pace": [(3, 50), (9, 7)][site.rank]})
    return group.take(group.give(mine, {}, None)).readers["/0"]["pace"]


def test_the_pace_of_seals_heeds_each_rank_of_a_reader():
    assert simgpu.ranks(2, pace_of_one_reader) == [[9, 7]] * 2


@pytest.mark.parametrize("between", [
    {"codec": "int4"}, {**LOCAL, "codec": "top-k", "overlap": 3},
    *(pytest.param(each, marks=pytest.mark.full) for each in (
        {"codec": "none"}, {**LOCAL, "codec": "bf16"}, {**LOCAL, "codec": "int8", "overlap": 3}))],
    ids=lambda between: between["codec"])
def test_a_killed_gpu_site_gives_the_bits_of_a_cpu_site(workspace, forked, between):
    for device in ("gpu", "cpu"):
        report = own_runs.completed(own_runs.write_spec(
            workspace / device, Path(__file__).with_name("exchange_job.py"), workspace / device,
            device, ranks=(2, 1), sync={"between": between}))
        assert "gpu_fallback" not in str(report)
    first, *others = (torch.load(path) for path in workspace.glob("*/rank-*.pt"))
    assert len(others) == 5 and all(torch.equal(first, each) for each in others)
    assert (workspace / "gpu/killed").exists()
