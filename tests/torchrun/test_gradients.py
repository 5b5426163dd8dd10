"""Codecs, local steps and the meter of `parallel: torchrun`. The programs check their values."""
import math
import random
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torchrun.runs import World

from viaduct.torchrun.gradients import buffers
from viaduct.torchrun.gradients.codec import Rounding
from viaduct.torchrun.group import observers

PROGRAMS = Path(__file__).parent / "slow_links"
LOCAL = {"mode": "local", "every": 3, "growth": 0}
pytestmark = pytest.mark.usefixtures("forked")


def world_of(workspace, program, *args, between=None, **options):
    sync = {"sync": {"between": between}} if between else {}
    return World(workspace, PROGRAMS / program, *args, **sync, **options)


def line_of(program, words):
    lines = (PROGRAMS / program).read_text().splitlines()
    return f"{program}:{next(n for n, line in enumerate(lines, 1) if words in line)}"


@pytest.mark.parametrize(("name", "levels", "bits"),
                         [("int8", 127, 8.5), ("int4", 7, 4.5), ("bf16", 128, 16.5)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_each_tensor_has_its_own_scales_and_keeps_infinities(name, levels, bits, dtype):
    torch.manual_seed(0)
    parts = [torch.randn(9001), torch.randn(5) * 1e-9, torch.zeros(0),
             torch.tensor([math.inf, 1.0, -math.inf, math.nan])]
    codec, piece = Rounding(name, [1000 + 9001, 5, 0, 4]), torch.cat(parts).to(dtype)
    code = codec.encode(piece, 1000)
    assert 8 * code.numel() < bits * piece.numel()
    for got, part in zip(codec.decode(code, piece).split([*map(len, parts)]), parts):
        largest = float(part.abs().max()) if len(part) > 4 else 0
        torch.testing.assert_close(got, part.to(dtype).to(got.dtype), rtol=0, equal_nan=True,
                                   atol=0.51 * largest / levels)


@pytest.mark.parametrize("name", ["int8", "int4", "bf16"])
@pytest.mark.parametrize("odd", [1.0, math.inf])
def test_a_code_is_the_codes_of_its_tensors(name, odd):
    parts = [torch.randn(size) for size in (1, 7, 129, 64, 3)]
    parts[2][5] = odd
    code = Rounding(name, map(len, parts)).encode(torch.cat(parts), 0)
    assert torch.equal(code, torch.cat([Rounding(name).encode(each, 0) for each in parts]))


def test_a_damaged_code_is_refused_or_has_the_right_length():
    codec, piece = Rounding("int4", [3, 2, 70]), torch.tensor([math.inf, *range(74)])
    code, chance, refused = codec.encode(piece, 0), random.Random(0), 0
    for length in range(len(code)):
        with pytest.raises(ValueError, match="no int4 code of 75"):
            codec.decode(code[:length], piece)
    for _ in range(2000):
        damaged = code.clone()
        damaged[chance.randrange(len(code))] = chance.randrange(256)
        try:
            assert codec.decode(damaged, piece).shape == piece.shape
        except ValueError:
            refused += 1
    assert refused


def test_codec(workspace, args=(), ranks=(1, 1)):
    world = world_of(workspace, "codec.py", *args, between={"codec": "int8"}, ranks=ranks)
    world.completed()
    assert not world.notices(), "\n".join(world.notices())


def test_local_steps(workspace, args=()):
    world = world_of(workspace, "local_steps.py", *args, between=LOCAL, ranks=(2, 1), fresh="a0")
    world.completed()
    # One case of the script diverges on purpose.
    assert world.notices() == world.notices("weights_not_finite"), "\n".join(world.notices())


@pytest.mark.parametrize("kind", ["folded", pytest.param("undone", marks=pytest.mark.full)])
def test_a_spoiled_merge_stops_the_run_before_its_save(workspace, kind):
    world = world_of(workspace, "spoiled.py", kind, between=LOCAL, saves="out")
    assert f"`accept: [local-steps/{kind}]`" in world.failed()
    assert not (world.site("a") / "out/last.pt").exists()
    world.completed("--resume", f"worker.args=[{kind}, --mended]")
    assert (world.site("a") / "out/last.pt").exists()


def test_only_buffers_that_differ_cross_beside_the_codec(workspace):
    world = world_of(workspace, "buffers.py", between={"codec": "int4"})
    world.completed()
    (notice,) = world.notices()
    assert "does not cover 120.0 kB of each step" in notice
    where = line_of("buffers.py", "dist.broadcast")
    assert f"the model's buffers (80.0 kB), broadcast at {where} (40.0 kB)." in notice


def test_an_optimizer_of_another_class_is_refused_for_its_class(workspace):
    said = world_of(workspace, "by_hand.py", "ddp", between=LOCAL).failed()
    assert "derives from torch.optim.Optimizer" in said and "aster weights" not in said


def test_fsdp(workspace, ranks=(1, 1)):
    world = world_of(workspace, "fsdp.py", between={**LOCAL, "codec": "int8"}, ranks=ranks)
    world.completed()
    (notice,) = world.notices()
    assert f"all_reduce at {line_of('fsdp.py', '# in each step')} (" in notice


def test_a_program_that_shards_across_sites_is_told(workspace):
    world = world_of(workspace, "plain.py", "fsdp")
    world.completed()
    (notice,) = world.notices()
    # 104 elements in a padded shard, gathered once and scattered once
    assert "FSDP shards across sites: 832 B cross the link in each step" in notice
    assert "2 replicas by 1 shards" in notice


def test_own_sums_without_an_optimizer_are_refused(workspace):
    said = world_of(workspace, "by_hand.py", between={"codec": "int8"}).failed()
    assert f"bypass DDP and FSDP2 (all_reduce at {line_of('by_hand.py', 'all_reduce')})" in said


def test_ddp_needs_no_optimizer(workspace):
    world = world_of(workspace, "by_hand.py", "ddp", between={"codec": "int8"})
    world.completed()
    assert not world.notices()


def test_large_buffers_are_compared_and_shared_in_bounded_groups(monkeypatch):
    sizes, join = [], buffers.bytes_in
    monkeypatch.setattr(buffers, "GROUP_BYTES", 32)
    monkeypatch.setattr(buffers, "bytes_in", lambda group, device: sizes.append(
        sum(each.nbytes for each in group)) or join(group, device))
    first = [torch.arange(count) + 1.0 for count in (4, 4, 0, 12, 4, 4)]
    second = [first[0].clone(), *(-each for each in first[1:])]
    marks, rows = [], []

    def begin(rank, row, *_):
        if row.dtype != torch.uint8:
            marks.append(row)
        elif rank:
            row.copy_(rows.pop(0))
        else:
            rows.append(row)
        return Mock()

    sites = [buffers.Buffers(SimpleNamespace(
        device="cpu", ranks=[0, 1], sites={0: [0], 1: [1]},
        place=SimpleNamespace(rank=rank, site=rank),
        begin=lambda *given, rank=rank: begin(rank, *given))) for rank in range(2)]
    for site, tensors in zip(sites, (first, second)):
        site.compare(tensors)
    marks[0].copy_(marks[1].copy_(torch.maximum(*marks)))
    for site, tensors in zip(sites, (first, second)):
        site.share(tensors)
    assert all(map(torch.equal, first, second))
    assert sizes == [32, 48, 32] * 2 + [16, 48, 32] * 2


def test_observers_are_asked_in_their_order_whichever_was_added_first(monkeypatch):
    for name in "OBSERVERS", "_orders":
        monkeypatch.setattr(observers, name, [])
    added = {order: observers.Observer() for order in observers.Order}
    for order in sorted(added, key=lambda each: each.name):
        observers.observe(order, added[order])
    assert list(added.values()) == observers.OBSERVERS
