"""Sums on four gloo ranks, against full_tensor() and against one process with all samples."""
import contextlib
import copy
import functools
import itertools
import math
import random
import sys
import weakref
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from mesh_ranks import Ranks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))
from viaduct.common.tensors import local_shards  # noqa: E402
from viaduct.loop.mesh import batching, buckets, layout, models, transports  # noqa: E402
from viaduct.loop.mesh.site import Site  # noqa: E402
from viaduct.loop.mesh.sums import Sums  # noqa: E402

IN_RANK_ORDER = ["average", "link", "average without NCCL as on GPUs",
                 "link without NCCL as on GPUs"]
WAYS = [*IN_RANK_ORDER, "average as on GPUs", "link as on GPUs"]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    made = Ranks(4, tmp_path_factory.mktemp("ranks"))
    yield made
    made.close()


@functools.cache
def mesh(*shape):
    return init_device_mesh("cpu", shape, mesh_dim_names=("dp", "tp")[:len(shape)])


def full(tensor):
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).detach()


def bits(tensor):
    return full(tensor).contiguous().flatten().view(torch.uint8).tolist()


@functools.cache
def plain_site():
    """One for all tests: each open site has a thread of gloo that wakes every 10 ms."""
    return Site(nn.Module())


def everyones(value):
    """All ranks' dictionaries as one; tensors come as lists, which need no NumPy."""
    found = {}
    for each in plain_site().share(lambda: list(value.items())):
        found.update(each)
    return found


def small_buckets(shared):
    """Many rounds even for tiny models. Not shared: as if rank 2 were on another host."""
    host = transports._host if shared or dist.get_rank() != 2 else str
    return mock.patch.multiple(transports, BUCKET_BYTES=0, LEAST_MESSAGE_BYTES=1600, _host=host)


class Joined:
    """A site, its sums, and a link that gives back what it got."""

    def __init__(self, model, data_mesh=None):
        self.site = Site(model, data_mesh)
        weakref.finalize(self, self.site.close)
        self.parameters = dict(models.named(model))
        self.sums = Sums(self.site, self.parameters)
        self.box = {i: torch.full((self.sums.chunks[i][1],), math.nan) for i in self.sums.own}

    def gradients(self):
        return {name: p.grad for name, p in self.parameters.items() if p.grad is not None}

    def used(self, values):
        return set(everyones(dict.fromkeys(values)))

    @contextlib.contextmanager
    def as_on_gpus(self, has_nccl):
        """gloo stands in for NCCL. Even tiny models have many batches, windows and buckets."""
        with mock.patch.multiple(self.sums, on_gpus=True, may_use=lambda _: has_nccl), \
                mock.patch.multiple(batching, BATCH_ELEMENTS=1100, TABLE_ELEMENTS=2800), \
                mock.patch.multiple(buckets, LARGE_ELEMENTS=600, BUCKET_ELEMENTS=400,
                                    MESSAGE_ELEMENTS=1000):
            yield

    def mean(self, way, values, scale=1.0):
        if way.endswith(" as on GPUs"):
            with self.as_on_gpus("without NCCL" not in way):
                return self.mean(way.split()[0], values, scale)
        used = self.used(values)
        if way == "average":
            return self.sums.average(values, scale, used)
        self.sums.collect(values, scale * 4, self.box.__getitem__, used)
        return self.sums.deliver(self.box.__getitem__, used, 0.25, values)


class Net(nn.Module):
    """Four ranks get uneven shards of most tensors, and empty ones of `head`."""

    def __init__(self):
        super().__init__()
        self.up, self.down, self.head = nn.Linear(37, 92), nn.Linear(92, 31), nn.Linear(31, 1)

    def forward(self, x):
        return self.head(self.down(self.up(x).tanh()))


def spread(kind, model):
    """The model on four ranks, and its data_mesh."""
    plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model), None
    if kind in ("fsdp", "hsdp"):
        return fully_shard(model, mesh=mesh(4) if kind == "fsdp" else mesh(2, 2)), None
    if kind == "fsdp by columns":
        return fully_shard(model, mesh=mesh(4), shard_placement_fn=lambda p: Shard(
            int(p.shape[-1] == 92 and p.dim() == 2))), None
    if kind == "tp":
        return parallelize_module(model, mesh(2, 2)["tp"], plan), mesh(2, 2)["dp"]
    if kind == "fsdp and tp":
        parallelize_module(model, mesh(2, 2)["tp"], plan)
        return fully_shard(model, mesh=mesh(2, 2)["dp"]), mesh(2, 2)["dp"].get_group()
    return model, None


def check_mesh(kind, shared):
    reference = Net()
    samples = torch.randn(8, 37)
    reference(samples).square().mean().backward()
    weights = dict(reference.named_parameters())
    model, data_mesh = spread(kind, copy.deepcopy(reference))
    with small_buckets(shared):
        run = Joined(model, data_mesh)
        assert run.sums.chunks == [(chunk.name, chunk.elements) for chunk in layout.chunks_of(
            {name: p.shape for name, p in weights.items()})]
        for p in run.parameters.values():
            if isinstance(p, DTensor) and p.to_local().numel():
                chunk, = p.__create_chunk_list__()
                assert local_shards.box_of(p) == (tuple(chunk.offsets), tuple(chunk.sizes))
        filled = run.sums.collect(run.parameters, 1, run.box.__getitem__, weights, first_only=True)
        assert filled == list(run.sums.own)
        assert isinstance(*run.sums._wires.values(), transports.Shared) == shared
        chunks = everyones({i: bits(run.box[i]) for i in filled})
        assert sum((chunks[i] for i in range(len(run.sums.chunks))), []) == sum(
            (bits(run.parameters[name]) for name in sorted(weights)), [])
        for name, got in run.sums.deliver(run.box.__getitem__, weights, 1, {}).items():
            assert local_shards.box_of(got) == local_shards.box_of(run.parameters[name])
            assert bits(got) == bits(weights[name])
        results = []
        model(samples.chunk(run.site.data_size)[run.site.data_rank]).square().mean().backward()
        for way in WAYS if shared else ("average", "link"):
            given = {name: grad.clone() for name, grad in run.gradients().items()}
            means = run.mean(way, given, 0.5)
            for name in weights:
                assert means[name] is given[name]
                torch.testing.assert_close(full(means[name]), weights[name].grad * 0.5)
            if way in IN_RANK_ORDER:
                results.append([bits(means[name]) for name in sorted(means)])
    return results


@pytest.mark.parametrize("kind", ["bare", "ddp", "fsdp", "fsdp by columns", "hsdp", "tp",
                                  "fsdp and tp"])
def test_chunks_and_means_do_not_depend_on_the_mesh(ranks, kind):
    found = [bits for shared in (True, False) for each in ranks(check_mesh, kind, shared)
             for bits in each]
    assert all(each == found[0] for each in found), "ranks, ways or wires give different bits"


class Odd(nn.Module):
    def __init__(self):
        super().__init__()
        made = {"scalar": torch.randn(()), "empty": torch.zeros(3, 0), "unused": torch.randn(4),
                "rare": torch.randn(9), "pairs": torch.randn(5, 3, dtype=torch.complex64),
                "pair": torch.randn((), dtype=torch.complex64),
                "bf16": torch.randn(700).bfloat16(), "fp16": torch.randn(700).half(),
                "long_rows": torch.randn(2, 3000),
                "image": torch.randn(9, 8, 5, 5).to(memory_format=torch.channels_last)}
        for name, value in made.items():
            self.register_parameter(name, nn.Parameter(value))
        self.codes = nn.Parameter(torch.full((5,), dist.get_rank(), dtype=torch.int8), False)
        self.frozen = nn.Parameter(torch.randn(6, dtype=torch.float64), False)


def odd_gradients(model, rank):
    torch.manual_seed(rank)
    found = {name: torch.randn_like(p) for name, p in model.named_parameters()
             if p.requires_grad and name != "unused" and (name != "rare" or rank == 2)}
    found["fp16"][0] = 60000     # the sum overflows in fp16
    found["long_rows"][1, :3] = torch.tensor([math.inf, math.nan, -math.inf] if rank == 1 else 0)
    found["pairs"] = found["pairs"].conj()
    if rank == 3:
        del found["image"]
    return found


def check_odd(way, shared):
    model = Odd()
    with small_buckets(shared):
        run = Joined(model)
        means = run.mean(way, odd_gradients(model, run.site.rank), 0.5)
        assert not run.sums.average({"codes": model.codes}, 0.5, ["codes"])
    assert set(means) == set(run.parameters) - {"unused", "codes", "frozen"}
    assert model.codes.tolist() == [run.site.rank] * 5
    assert any(name.startswith("codes") for name, _ in run.sums.chunks)
    given = [odd_gradients(model, rank) for rank in range(4)]
    for name, mean in means.items():
        p = run.parameters[name]
        wide = torch.promote_types(p.dtype, torch.float32)
        want = sum(each[name].to(wide) for each in given if name in each) / 8
        exactly = {"rtol": 0, "atol": 0} if way in IN_RANK_ORDER else {}
        torch.testing.assert_close(mean, want.to(p.dtype), **exactly, equal_nan=True)
        assert mean.stride() == p.stride()
        p.grad = mean


@pytest.mark.parametrize(("way", "shared"), [*((way, True) for way in WAYS), ("average", False),
                                             ("link", False)])
def test_odd_tensors_are_summed_in_fp32_in_the_order_of_the_ranks(ranks, way, shared):
    ranks(check_odd, way, shared)


def check_equalize(shared, gpus):
    torch.manual_seed(dist.get_rank())
    model = Odd()
    run = Joined(model)
    with small_buckets(shared), run.as_on_gpus(True) if gpus else contextlib.nullcontext():
        run.sums.equalize()
        exact = [name for name in run.parameters if name != "frozen"]
        run.sums.collect(run.parameters, 1, run.box.__getitem__, exact, first_only=True)
        back = run.sums.deliver(run.box.__getitem__, exact, 1, {})
    torch.manual_seed(0)
    for name, first in Odd().named_parameters():
        assert bits(run.parameters[name]) == bits(first)
        assert name in ("codes", "frozen") or bits(back[name]) == bits(first)
    assert model.codes.tolist() == [run.site.rank] * 5


@pytest.mark.parametrize(("shared", "gpus"), [(True, False), (False, False), (True, True)])
def test_replicas_take_the_first_ranks_bits(ranks, shared, gpus):
    ranks(check_equalize, shared, gpus)


def check_batches(has_nccl):
    whole = Net()
    whole.up.bias.data[:2] = torch.tensor([-0.0, 1e-42])
    run, taken = Joined(*spread("fsdp by columns", copy.deepcopy(whole))), {}
    weights = dict(whole.named_parameters())
    chunks = torch.cat([weights[name].detach().flatten() for name in sorted(weights)]).split(
        [elements for _, elements in run.sums.chunks])
    with run.as_on_gpus(has_nccl):
        own = run.sums.collect_batches(run.parameters, 2, taken.__setitem__, weights, align=128)
        assert list(taken) == run.sums.batches(weights, 128)
        back = run.sums.deliver_batches(lambda batch, flat: flat.copy_(taken[batch]), weights, 0.5,
                                        {}, align=128)
    assert own == list(run.sums.own) == [index for batch in taken for index in batch.chunks]
    for batch, flat in taken.items():
        assert bits(flat) == bits(torch.cat([
            nn.functional.pad(2 * chunks[i], (0, -len(chunks[i]) % 128)) for i in batch.chunks]))
    assert all(bits(back[name]) == bits(weights[name]) for name in weights)


@pytest.mark.parametrize("has_nccl", [True, False])
def test_batches_have_whole_aligned_chunks_with_zeros_between_them(ranks, has_nccl):
    ranks(check_batches, has_nccl)


def check_stages_and_experts(way):
    """Two stages on two ranks each. Every rank has a plain expert, and half of a DTensor's."""
    rank, grid = dist.get_rank(), mesh(2, 2)
    stage = f"stage{rank % 2}"
    model = nn.ParameterDict({
        stage: torch.zeros(50, 30), f"expert{rank}": torch.zeros(40, 30),
        "experts": distribute_tensor(torch.zeros(2, 40, 30), grid["tp"], [Shard(0)]),
        "norm": distribute_tensor(torch.zeros(7), grid["tp"], [Replicate()]),
        "rows": distribute_tensor(torch.zeros(8), grid["tp"], [Shard(0)])})
    with pytest.raises(ValueError, match="data_mesh="):
        Site(model)
    run = Joined(model, grid["dp"])
    assert (run.site.data_rank, run.site.data_size) == (rank // 2, 2)
    given = {name: torch.full_like(p, rank) for name, p in run.parameters.items()}
    for name in "norm", "rows":
        given[name] = DTensor.from_local(torch.full(model[name].shape, float(rank)), grid["tp"],
                                         [Partial()])
    want = {stage: rank % 2 + 1, f"expert{rank}": rank, "experts": rank % 2 + 1, "norm": 3,
            "rows": 3}
    means = run.mean(way, given)
    assert {name: local_shards.local(mean).unique().item() for name, mean in means.items()} == want
    for name in "experts", "norm", "rows":
        assert means[name].placements == model[name].placements
        model[name].grad = means[name]
    return run.sums.chunks, run.sums.own


@pytest.mark.parametrize("way", WAYS)
def test_stages_experts_and_partial_gradients(ranks, way):
    chunks, own = zip(*ranks(check_stages_and_experts, way))
    assert all(each == chunks[0] for each in chunks)
    assert [i for each in own for i in each] == list(range(len(chunks[0])))


def check_overlap(way):
    """Rank 0 holds all, and ranks 2 and 3 a half each, of a tensor that is tied across stages."""
    rank, halves = dist.get_rank(), mesh(2, 2)["tp"]
    half = DTensor.from_local(torch.zeros(3), halves, [Shard(0)])
    model = nn.ParameterDict({} if rank == 1 else {"tied": half if rank else torch.zeros(6)})
    run = Joined(model, dist.group.WORLD)
    means = run.mean(way, {name: torch.full_like(p, rank) for name, p in run.parameters.items()})
    return [local_shards.local(mean).tolist() for mean in means.values()]


@pytest.mark.parametrize("way", WAYS)
def test_each_element_is_the_mean_over_its_own_holders(ranks, way):
    assert ranks(check_overlap, way) == [[[1] * 3 + [1.5] * 3], [], [[1] * 3], [[1.5] * 3]]


def check_sparse(way):
    model = nn.Embedding(300, 8, sparse=True)
    reference, run = copy.deepcopy(model), Joined(model)
    optimizers = [torch.optim.SparseAdam(each.parameters(), 0.1) for each in (model, reference)]
    for step in range(2):
        # Rank 3 has no gradient. Row 5 is touched with a zero in the second step, and row 6 is not.
        batches = [(torch.tensor([5, 6 + step, 100 * rank, 100 * rank]),
                    torch.tensor([[1.0 - step], [1], [2], [3]])) for rank in range(3)]
        for rank, (rows, weight) in enumerate(batches):
            ((reference(rows) * weight).sum() / 4).backward()
            if rank == run.site.rank:
                (model(rows) * weight).sum().backward()
        model.weight.grad = run.mean(way, run.gradients())["weight"]
        assert model.weight.grad.indices().tolist() == [[0, 5, 6 + step, 100, 200]]
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        assert bits(model.weight) == bits(reference.weight)
    # A tied output layer makes the gradient dense, here on one rank.
    (model.weight if run.site.rank == 1 else model(torch.tensor([2]))).sum().backward()
    want = torch.full((300, 8), 0.25).index_fill(0, torch.tensor(2), 1)
    assert torch.equal(run.mean(way, run.gradients())["weight"], want)


@pytest.mark.parametrize("way", WAYS)
def test_sparse_gradients_have_the_union_of_the_touched_rows(ranks, way):
    ranks(check_sparse, way)


def check_changes_after_join():
    model = nn.Linear(3, 2).requires_grad_(False)
    run = Joined(model)
    model.requires_grad_(True)
    given = {"bias": torch.full((2,), float(run.site.rank))}
    assert run.mean("link", given)["bias"].tolist() == [1.5] * 2
    model.double()
    fine = 1 + 2.0 ** -40
    given = {"bias": torch.full((2,), fine * 4, dtype=torch.float64)} if run.site.rank else {}
    assert run.mean("average", given)["bias"].tolist() == [fine * 3] * 2
    with pytest.raises(ValueError, match="'bias' has double precision.*float32"):
        run.mean("link", given)
    with pytest.raises(ValueError, match="no rank of this site had 'later'"):
        run.sums.average({}, 1, ["later"])
    with pytest.raises(ValueError, match="want different sums"):
        run.sums.average({}, 1, ["bias"] if run.site.rank else ["weight"])
    with pytest.raises(ValueError, match=r"had \(2,\) of 'bias'.*now has \(3,\)"):
        run.sums.average({"bias": torch.zeros(3)}, 1, ["bias"])
    with pytest.raises(ValueError, match="sparse=True"):
        run.sums.average({"weight": torch.eye(2, 3).to_sparse(1)}, 1, ["weight"])


def test_parameters_may_thaw_and_change_their_type_and_mistakes_are_named(ranks):
    ranks(check_changes_after_join)


def check_different_shapes():
    with pytest.raises(ValueError, match=r"'weight' is .*\(2, 3\) on rank 0 .*\(2, 4\) on rank 3"):
        Joined(nn.Linear(4 if dist.get_rank() == 3 else 3, 2))


def test_one_name_with_two_shapes_is_refused_on_all_ranks(ranks):
    ranks(check_different_shapes)


def check_alone(way):
    with mock.patch.object(dist, "is_initialized", bool):
        model = Odd()
        run = Joined(model)
    assert run.site.size == 1 and run.sums.own == range(len(run.sums.chunks))
    for scale in 1, 0.3:
        given = odd_gradients(model, 2)
        given["unused"] = given["rare"][:4]     # as autograd can leave them: one memory for both
        want = {name: value * scale for name, value in given.items()}
        torch.testing.assert_close(run.mean(way, given, scale), want)
    assert not run.sums._wires


def test_a_chunk_is_scaled_in_fp32():
    model = nn.ParameterDict({"w": torch.randn(100).bfloat16()})
    run = Joined(model)
    run.sums.collect(run.parameters, 0.3, run.box.__getitem__, ["w"])
    assert bits(run.box[0]) == bits(model["w"].float() * 0.3)


@pytest.mark.parametrize("way", WAYS)
def test_one_rank_only_scales(ranks, way):
    ranks(check_alone, way)


def test_a_70b_model_has_few_chunks_and_a_small_one_spreads():
    layer = {"q": (8192, 8192), "k": (1024, 8192), "v": (1024, 8192), "o": (8192, 8192),
             "gate": (28672, 8192), "up": (28672, 8192), "down": (8192, 28672), "norm": (8192,)}
    large = {f"{i}.{name}": shape for i in range(80) for name, shape in layer.items()}
    for shapes, count in (large, 64), ({"w": (100, 1000)}, 8), ({"w": (1, 2, 50_000)}, 8):
        sizes = [chunk.elements for chunk in layout.chunks_of(shapes)]
        assert len(sizes) < 50_000 and sum(sizes) == sum(map(math.prod, shapes.values()))
        loads = [0] * count
        for size, owner in zip(sizes, layout.owners_of(sizes, count)):
            loads[owner] += size
        assert max(loads) < 1.15 * sum(sizes) / count


def test_frozen_chunks_have_owners_but_no_weight():
    assert layout.owners_of([0, 0, 5, 0, 5, 0], 2) == [0, 0, 0, 1, 1, 1]


def test_no_rank_owns_much_of_a_large_frozen_model():
    trained = [False] * 999 + [True]
    assert layout.spread_owners([5] * 1000, trained, 8) == [0] * 1000
    owners = layout.spread_owners([1 << 22] * 1000, trained, 8)
    assert owners == sorted(owners) and max(map(owners.count, range(8))) <= 251


def test_a_chunk_finds_its_pieces_among_many_cells():
    shape = 70, 9
    cells = layout.cells_of(shape, [(3 * i + j, layout.Box((7 * i, 3 * j), (7, 3)))
                                    for i in range(10) for j in range(3)])
    for most in 4, 9, 50, 630:
        for box in layout.split(layout.whole(shape), most):
            found = layout.chunk_pieces(0, layout.Chunk("", "w", box, 0), cells, 0, False)
            assert [piece.box for piece in found] == [
                part for cell, _ in cells if (part := layout.intersect(cell, box))]


def test_long_names_are_shortened_and_stay_unique():
    names = [chunk.name for chunk in layout.chunks_of({"ü" * 200 + end: (3000,) for end in "ab"})]
    assert len(set(names)) == 6 and max(len(name.encode()) for name in names) <= 255


def test_elements_that_nobody_holds_are_noticed():
    assert layout.cells_of((4,), [(0, local_shards.Box((0,), (2,)))]) is None


def test_messages_are_bounded_and_both_ends_agree(seed):
    draw = random.Random(seed)
    pieces = [layout.Piece(str(i), local_shards.whole((draw.randint(1, 9), draw.randint(1, 70))),
                           tuple(sorted(draw.sample(range(5), draw.randint(1, 5)))),
                           draw.randrange(5)) for i in range(100)]
    routes = [layout.route_of(pieces, rank, 5, 50) for rank in range(5)]
    assert len({len(route.rounds) for route in routes}) == 1
    for rounds in zip(*(route.rounds for route in routes)):
        for owner, holder in itertools.permutations(range(5), 2):
            assert rounds[owner].owned_elements[holder] == rounds[holder].held_elements[owner] <= 50
            assert [(piece, at[holder]) for piece, at in rounds[owner].owned if holder in at] == [
                (piece, at) for piece, at in rounds[holder].held if piece.owner == owner]
