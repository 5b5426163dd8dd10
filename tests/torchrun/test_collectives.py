"""The collectives of a group over sites against their definitions, with ranks as threads."""
import functools
import gc
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from fake import World

from viaduct.common.messages.mail import WorldLost
from viaduct.torchrun.group.operations import collectives, pairs
from viaduct.torchrun.group.process_group import SitesGroup
from viaduct.torchrun.group.running import callbacks, calls, streams
from viaduct.torchrun.group.running.work import Latch
from viaduct.torchrun.group.sums import nccl, sections, sliced, slices
from viaduct.torchrun.group.transport import parcels
from viaduct.torchrun.group.transport.line import Line
from viaduct.torchrun.group.transport.members import Members

OPS = {"SUM": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum, "MAX": torch.maximum,
       "BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor}
DTYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int8, torch.uint8,
          torch.int32, torch.int64]
LARGE = 2**18       # as fp32, exactly one full message


@pytest.fixture(autouse=True)
def loopback(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)


def scatter_with_any_op(native, output, values, options):
    """Gloo stands in for NCCL, but that of PyTorch 2.4 adds whatever the operation is."""
    whole = values.clone()
    work = native.allreduce([whole], options.reduceOp)
    work.wait()
    output.copy_(whole.chunk(native.size())[native.rank()])
    return work


def act_as_gpu(monkeypatch):
    monkeypatch.setattr(dist.ProcessGroupGloo, "_reduce_scatter_base", scatter_with_any_op, False)
    monkeypatch.setattr(nccl.Nccl, "serves", lambda self, tensor: True)
    for module in (calls, pairs):
        monkeypatch.setattr(module, "is_on_device", lambda tensor: True)


def in_group(world, function, order=None, limit_s=120):
    store = dist.HashStore()

    def rank(place, mail):
        members = Members(place, order or range(place.size), "test")
        native, host = (dist.ProcessGroupGloo(dist.PrefixStore(f"{name}{place.site}", store),
                                              members.here.index(members.own), len(members.here))
                        if len(members.here) > 1 else None for name in "nh")
        group = SitesGroup(Line(mail, members), native, host, store, timedelta(seconds=limit_s),
                           None)
        try:
            return function(group)
        finally:
            group.close(0)
    return world.run(rank)


def drawn_call(group, draw):
    """Starts a call. Returns its work, and this rank's outputs with their right values."""
    own, size = group.rank(), group.size()
    dtype, root = draw.choice(DTYPES), draw.randrange(size)
    count = draw.choice([0, 1, 1, 3, 7, 100, 100, 20000, LARGE if size < 5 else 5])
    name = draw.choice(list(OPS)[:4 if dtype.is_floating_point else None])
    op, seed = getattr(dist.ReduceOp, name), draw.randrange(10**6)

    def value(sender, to=0):        # small powers of two, so that no order of a sum rounds
        generator = torch.Generator().manual_seed(seed + sender * size + to)
        return (2 ** torch.randint(3, (97,), generator=generator)).to(dtype).repeat(
            count // 97 + 1)[:count]

    def total(to=0):
        return functools.reduce(OPS[name], (value(sender, to) for sender in range(size)))
    one = torch.empty(count, draw.choice([1, 2]), dtype=dtype)[:, 0].copy_(value(own))
    many = [torch.zeros(count, dtype=dtype) for _ in range(size)]
    for_each = [value(own, to) for to in range(size)]
    of_each = [value(sender) for sender in range(size)]
    return draw.choice([
        lambda: (group.allreduce([one], op), [one], [total()]),
        lambda: (group.allreduce_coalesced(for_each, op), for_each, list(map(total, range(size)))),
        lambda: (group.reduce(one, root, op), [one], [total() if own == root else value(own)]),
        lambda: (group.reduce_scatter([one], [for_each], op), [one], [total(own)]),
        lambda: (group.broadcast([one], root), [one], [value(root)]),
        lambda: (group.allgather([many], [one]), many, of_each),
        lambda: (group.gather([many], [one], root), many, of_each if own == root else []),
        lambda: (group.scatter([one], [for_each], root), [one], [value(root, own)]),
        lambda: (group.alltoall(many, for_each), many, [value(each, own) for each in range(size)]),
        lambda: (group.barrier(), [], []),
    ])()


@pytest.mark.parametrize("sites, as_on_gpu", [
    ((1, 1), False), ((2, 1), True), ((1, 1, 2), False), ((6, 1), False), ((3, 2), True)])
def test_drawn_calls_that_are_open_at_once(sites, as_on_gpu, monkeypatch):
    if as_on_gpu:
        act_as_gpu(monkeypatch)

    def rank(group):
        draw = random.Random(repr(sites))
        drawn = [drawn_call(group, draw) for _ in range(60)]
        for work, outputs, right in reversed(drawn):
            work.wait()
            assert all(map(torch.equal, outputs, right))
    in_group(World(*sites), rank, order=random.Random(1).sample(range(sum(sites)), sum(sites)))


@pytest.mark.parametrize("sites, as_on_gpu", [((1, 1, 1), False), ((2, 1), True)])
def test_drawn_calls_in_sections(sites, as_on_gpu, monkeypatch):
    monkeypatch.setattr(sections, "SECTION_BYTES", 700_000)
    monkeypatch.setattr(slices, "SMALL_BYTES_MAX", 700_000)
    monkeypatch.setattr(sections, "COPIED_BYTES_MAX", 1_400_000)
    test_drawn_calls_that_are_open_at_once(sites, as_on_gpu, monkeypatch)


def test_sections_are_views_of_all_elements_in_their_order():
    whole = torch.arange(7 * 300 * 3).view(7, 300, 3)
    for tensor in whole, whole.permute(2, 0, 1), whole[:, ::2, 1], whole[:2, 0, 0], whole[0, 0, 0]:
        for total in 2, 5, 31:
            views = [view for at in range(total)
                     for view in sections.Section(at, total).of([tensor])]
            assert all(view._base is whole._base for view in views)
            assert torch.equal(torch.cat([view.flatten() for view in views]), tensor.flatten())


def test_sections_bound_what_the_host_holds_and_change_no_bit(monkeypatch):
    def rank(group):
        whole = torch.randn(3, 2048, generator=torch.Generator().manual_seed(group.rank()))
        own = whole[group.rank()]
        group.reduce_scatter_single(own, whole)
        group.all_gather_single(whole, own).wait()
        group.allreduce(whole.mul_(group.rank() + 0.1), dist.ReduceOp.AVG).wait()
        group.scatter(own, list(whole.flip(0)))
        group.gather(list(whole), own, 2)
        group.broadcast(whole, 2).wait()
        return whole.tolist()
    right, sizes, write = in_group(World(2, 1), rank), [], collectives.write
    monkeypatch.setattr(sections, "SECTION_BYTES", 6144)
    monkeypatch.setattr(slices, "SMALL_BYTES_MAX", 6000)
    for module in collectives, sliced:
        monkeypatch.setattr(module, "write", lambda views, data, sender: (
            sizes.append(len(data)), write(views, data, sender)))
    assert in_group(World(2, 1), rank) == right and max(sizes) < 7000


@pytest.mark.parametrize("sites, factor", [((2, 2), 1), ((1, 2, 1), 4 / 3)])
def test_a_sum_crosses_once_and_has_the_same_bits_everywhere(sites, factor):
    values = torch.randn(4, 36 * 65536, generator=torch.Generator().manual_seed(1))
    right, world = values.mean(0), World(*sites)
    in_group(world, lambda group: group.allreduce(values[group.rank()], dist.ReduceOp.AVG).wait())
    assert all(torch.equal(each, values[0]) for each in values)
    torch.testing.assert_close(values[0], right)
    assert max(world.sent_bytes.values()) == pytest.approx(factor * right.nbytes, rel=0.001)


def test_a_small_call_passes_large_ones_unless_it_uses_their_memory():
    world = World(2, 1)
    world.bulk_flows.clear()

    def rank(group):
        large, small = torch.ones(8, LARGE), torch.ones(1)
        works = [*map(group.allreduce, large), group.allreduce(large[7, :1])]
        group.allreduce(small).wait()
        ended = [work.is_completed() for work in works]
        group.allreduce(small).wait()
        world.bulk_flows.set()
        group.barrier().wait()
        return any(ended), small.item(), large[7, :2].tolist()
    assert in_group(world, rank) == [(False, 9, [9, 3])] * 3


def test_a_call_finds_the_open_calls_on_its_memory_without_a_look_at_all(monkeypatch):
    looks, overlap, started = [], calls.overlap, threading.Event()
    monkeypatch.setattr(calls, "overlap", lambda *given: looks.append(1) or overlap(*given))
    count, width = 100, calls.REGION_BYTES // 4

    def rank(group):
        row, wide = torch.ones(count * width), torch.ones((calls.REGIONS_MAX + 1) * width)
        parts = [*row.split(width), wide[:1], wide, wide[-1:], row[width - 1:width + 1]]
        if group.rank():
            started.wait()
        works = list(map(group.allreduce, parts))
        if not group.rank():
            followed = [set(group._calls.before(calls.Call("", [each], [each])))
                        for each in (row[:1], wide[width:width + 1], wide)]
            started.set()
            assert followed == [{works[0]}, {works[-3]}, set(works[-4:-1])]
        group.barrier().wait()
        assert not group._calls._by_region
        return row[width - 2:width + 2].tolist(), wide[[0, 1, -1]].tolist()
    assert in_group(World(1, 1), rank) == [([2, 4, 4, 2], [4, 2, 4])] * 2
    assert len(looks) < 20 * count


@pytest.mark.parametrize("as_on_gpu", [False, True])
def test_calls_in_callbacks_match_in_any_order(as_on_gpu, monkeypatch):
    for name in ("then", "add_done_callback"):      # so that they are restored
        monkeypatch.setattr(torch.Future, name, vars(torch.Future)[name])
    callbacks.install()
    if as_on_gpu:
        act_as_gpu(monkeypatch)

    def rank(group):
        def again(done):
            return group.allreduce(done.value()).get_future()
        firsts = [group.allreduce(torch.tensor([value])).get_future() for value in (1.0, 10.0)]
        torch.futures.wait_all(firsts)
        chains = [first.then(torch.Future.value).then(again)
                  for first in firsts[::-1 if group.rank() % 2 else 1]]
        return sorted(chain.wait().wait()[0].item() for chain in chains)
    assert in_group(World(2, 1), rank) == [[9, 90]] * 3


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_calls_of_another_group_keep_the_order_of_their_callbacks(monkeypatch, is_overtaken):
    def later(name):
        callbacks.ORIGINS[future := torch.futures.Future()] = callbacks.Origin("first", 0)
        return future, future.then(lambda _: callbacks.in_turn(made, lambda: made.append(name)))

    for name in ("then", "add_done_callback"):
        monkeypatch.setattr(torch.Future, name, vars(torch.Future)[name])
    callbacks.install()
    made = []
    (first, _), (second, last) = later("a"), later("b")
    if is_overtaken:
        callbacks.in_turn(made, lambda: made.append("main"))
    threading.Thread(target=second.set_result, args=[0]).start()
    first.set_result(0)
    with pytest.raises(RuntimeError, match="not certain") if is_overtaken else nullcontext():
        last.wait()
    assert made == (["main"] if is_overtaken else ["a", "b"])


def test_callbacks_that_wait_for_a_sum_leave_it_a_thread(monkeypatch):
    for name in ("then", "add_done_callback"):
        monkeypatch.setattr(torch.Future, name, vars(torch.Future)[name])
    callbacks.install()
    world, chained = World(1, 1), threading.Barrier(2, lambda: world.bulk_flows.set())
    world.bulk_flows.clear()

    def rank(group):
        large = torch.ones(2 * calls.LARGE_AT_ONCE, 20000)
        futures = [group.allreduce(row).get_future().then(
            lambda done: group.allreduce(done.value()).wait(timedelta(minutes=1))) for row in large]
        chained.wait()
        torch.futures.wait_all(futures)
        return large.unique().tolist()
    assert in_group(world, rank) == [[4]] * 2


@pytest.mark.parametrize("end", [
    lambda group: group.allreduce(torch.ones(1)).wait(),
    lambda group: group.allgather_coalesced([torch.ones(2, 1)] * 2, torch.ones(2, 1)).wait(),
    lambda group: torch._C._cuda_synchronize()], ids=["later", "coalesced", "synchronize"])
def test_a_device_has_the_order_of_nccl(end, monkeypatch):
    for name in ("_cuda_synchronize", "_accelerator_synchronizeDevice"):
        monkeypatch.setattr(torch._C, name, lambda: None, raising=False)
    streams.install()
    act_as_gpu(monkeypatch)
    world, passed = World(1, 1), threading.Barrier(2)
    world.bulk_flows.clear()

    def rank(group):
        bucket, large = torch.ones(2, 8 * LARGE)
        future = group.allreduce(bucket).get_future()
        passed.wait()       # the ranks share one device here
        end(group)
        assert not future.done()
        passed.wait()
        work = group.allreduce(large)
        world.bulk_flows.set()
        end(group)
        assert work.is_completed() and large.eq(2).all()
        future.wait()
    in_group(world, rank)


def test_the_answer_to_a_save_waits_for_no_open_call(monkeypatch):
    monkeypatch.setattr(torch._C, "_cuda_synchronize", lambda: None, raising=False)
    monkeypatch.setattr(torch._C, "_accelerator_synchronizeDevice", lambda: None, raising=False)
    streams.install()
    monkeypatch.setattr(torch.cuda, "synchronize", lambda _: torch._C._cuda_synchronize())
    act_as_gpu(monkeypatch)
    answered = threading.Event()

    def rank(group):
        if group.rank() == 0:
            assert answered.wait(60)
        work = group.allreduce(total := torch.ones(1))
        if group.rank() == 1:
            streams.await_kernels(torch.device("cuda"))
            answered.set()
        assert work.wait() and total == 2
    in_group(World(1, 1), rank)


def test_a_device_reports_the_error_of_a_call_that_nobody_waits_for(monkeypatch):
    act_as_gpu(monkeypatch)

    def rank(group):
        group.allreduce(torch.ones(1 + group.rank())).settle()
        with pytest.raises(RuntimeError, match="do not match"):
            group.allreduce(torch.ones(1)).wait()
    in_group(World(1, 1), rank)


def test_a_sender_is_ahead_by_a_bounded_amount(monkeypatch):
    monkeypatch.setattr(pairs, "AHEAD_BYTES", 10 * pairs.MESSAGE_BYTES)

    def rank(group):
        values = torch.arange(30.0).split(1)
        if group.rank() == 1:
            group.barrier().wait()
            got = torch.zeros(30)
            assert all(group.recv(each, 0).wait() for each in got.split(1))
            return got.tolist()
        works = [group.send(each, 1) for each in values]
        works[8].wait()
        ahead = sum(work.is_completed() for work in works)
        group.barrier().wait()
        works[-1].wait()
        return ahead
    assert in_group(World(1, 1), rank) == [9, list(range(30))]


@pytest.mark.parametrize("odd_rank", [1, 2])
@pytest.mark.parametrize("odd_call", [
    lambda group: group.allreduce(torch.ones(LARGE)),
    lambda group: group.allreduce(torch.ones(2, dtype=torch.int32)),
    lambda group: group.allreduce(torch.ones(2), dist.ReduceOp.MAX),
    lambda group: group.broadcast(torch.ones(2)),
    lambda group: group.barrier()], ids=["size", "dtype", "op", "kind", "barrier"])
def test_calls_that_do_not_match_fail_on_all_ranks(odd_rank, odd_call):
    def rank(group):
        work = odd_call(group) if group.rank() == odd_rank else group.allreduce(torch.ones(2))
        for wait in (work.wait, work.get_future().wait):
            with pytest.raises(RuntimeError, match=f"do not match: .*rank {odd_rank} \\(site"):
                wait()
    in_group(World(2, 1), rank)


def test_a_lost_site_fails_the_open_calls():
    def rank(group):
        if group.rank() < 2:
            for work in (group.allreduce(torch.ones(2)), group.recv(torch.ones(2), 2)):
                with pytest.raises(WorldLost):
                    work.wait()
    in_group(World(2, 1), rank)


def test_the_time_limit_names_the_rank_that_is_late():
    def rank(group):
        if group.rank() == 1:
            return group.recv(torch.ones(1), 0).wait(timedelta(minutes=2))
        with pytest.raises(dist.DistBackendError, match=r"Timed out .* rank 1 \(site b\)"):
            group.barrier().wait()
        return group.send(torch.ones(1), 1).wait(timedelta(minutes=2))
    in_group(World(1, 1), rank, limit_s=0.1)


def test_a_small_call_is_one_message():
    def rank(group):
        group.allreduce(total := torch.ones(3)).wait()
        group.broadcast(total.add_(group.rank()), 1).wait()
        return total.tolist()
    assert in_group(world := World(1, 1), rank) == [[3, 3, 3]] * 2
    assert len(world.boxes) == 4


@pytest.mark.parametrize("sent", [LARGE, 3 * LARGE])
def test_a_recv_of_another_size_raises_and_leaves_its_tensor(sent):
    def rank(group):
        if group.rank() == 0:
            return all(group.send(torch.ones(count), 1).wait() for count in (sent, 2 * LARGE))
        got = torch.zeros(2 * LARGE)
        with pytest.raises(RuntimeError, match=f"sent {4 * sent} bytes for a tensor of"):
            group.recv(got, 0).wait()
        assert not got.any()
        return group.recv(got, 0).wait() and bool(got.all())
    assert in_group(World(1, 1), rank) == [True, True]


@pytest.mark.parametrize("in_place", [False, True])
def test_large_parts_arrive_in_their_output_unless_it_is_the_input(in_place, monkeypatch):
    copied, write = [], collectives.write
    monkeypatch.setattr(collectives, "write", lambda views, data, sender: (
        copied.append(data.data_ptr() != views[0].data_ptr()), write(views, data, sender)))

    def rank(group):
        given = [torch.full((LARGE + 3,), 10.0 * group.rank() + to) for to in range(2)]
        got = given[::-1] if in_place else [torch.zeros(LARGE + 3) for _ in given]
        group.alltoall(got, given).wait()
        return [each.unique().tolist() for each in got]
    assert in_group(World(1, 1), rank) == [[[0], [10]], [[1], [11]]]
    assert copied.count(False) == (0 if in_place else 2)


@pytest.mark.parametrize("sent", [LARGE, 3 * LARGE])
def test_a_large_part_of_another_size_raises_only_at_its_receiver(sent):
    def rank(group):
        given = [torch.ones(sent if (group.rank(), to) == (2, 0) else 2 * LARGE) for to in range(3)]
        got = torch.zeros(3, 3 * LARGE)
        with (pytest.raises(RuntimeError, match=f"sent {4 * sent} bytes for a tensor of")
              if group.rank() == 0 else nullcontext()):
            group.alltoall(list(got[:, :2 * LARGE]), given).wait()
        return bool(got[:, :2 * LARGE].all()), bool(got[:, 2 * LARGE:].any())
    (_, has_overrun), *others = in_group(World(2, 1), rank)
    assert not has_overrun and others == [(True, False)] * 2


def test_a_row_does_not_arrive_in_memory_that_its_tensor_has_left():
    def rank(place, mail):
        into = torch.zeros(4)
        mail.take_row = lambda *_: into.resize_(LARGE) is None      # nothing has come yet
        with pytest.raises(RuntimeError, match="resized or moved"):
            Line(mail, Members(place, range(2), "test")).fill(1 - place.rank, "row", 60, into)
    World(1, 1).run(rank)


def test_a_latch_wakes_all_who_wait():
    latch = Latch()
    assert not latch.wait(0) and not latch.wait(0.001)
    with ThreadPoolExecutor(4) as pool:
        waits = [pool.submit(latch.wait) for _ in range(8)]
        latch.set()
        assert all(each.result() for each in waits)


def test_kept_memory_is_used_again_only_after_its_last_view():
    view = parcels.new_bytes(LARGE).view(torch.float32)[1:]
    address, other = view.data_ptr() - 4, parcels.new_bytes(LARGE)
    assert other.data_ptr() != address
    view.fill_(7)
    gc.collect()        # now, so that no other test's memory comes back later
    del view
    assert parcels.new_bytes(LARGE).view(torch.float32)[1:].eq(7).all()


def test_fuzz_packed_parcels():
    draw, refused = random.Random(1), 0
    sound = parcels.to_bytes(parcels.pack({(k, -1): parcels.from_bytes(b"x" * k) for k in (0, 5)}))
    for _ in range(3000):
        body = bytearray(sound[:draw.choice([len(sound), draw.randrange(1, len(sound))])])
        body[draw.randrange(len(body))] = draw.choice([0, 1, 127, 255])
        try:
            assert parcels.to_bytes(parcels.pack(parcels.unpack(parcels.from_bytes(body)))) == body
        except ValueError:
            refused += 1
    assert 0 < refused < 3000
