"""Uses torch.distributed in many ways, and prints a line for each. It knows nothing of Viaduct.

For sites of 2 + 2 ranks. Each check compares with what one process computes.
"""
import contextlib
import copy
import os
import socket
import sys
import traceback
from datetime import timedelta

import numpy
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
ALL, TOTAL = list(range(SIZE)), sum(range(SIZE))
IS_NEW = torch.__version__ >= "2.9"
BINDS_CPUS = torch.__version__ >= "2.16"    # bound_mesh.py splits groups with earlier versions
# Plain PyTorch 2.4 can hang if it frees a gloo group whose thread still holds the last tensor.
KEPT_GROUPS = []


def own(count=1):
    return torch.full((count,), float(RANK))


def summed(group=None):
    value = own()
    dist.all_reduce(value, group=group)
    return value.item()


def check_identity():
    assert (dist.get_rank(), dist.get_world_size(), dist.get_backend()) == (RANK, SIZE, "gloo")
    assert dist.get_process_group_ranks(dist.group.WORLD) == ALL
    assert dist.group.WORLD.name() == "gloo"


def check_objects():
    gathered, told = [None] * SIZE, [{"from": RANK}]
    dist.all_gather_object(gathered, "x" * RANK)
    dist.broadcast_object_list(told, src=3)
    assert (list(map(len, gathered)), told) == (ALL, [{"from": 3}])
    dist.scatter_object_list(told, ALL, src=1)
    assert told == [RANK]


def check_subgroups():
    groups = {ranks: dist.new_group(ranks) for ranks in [(0, 1), (2, 3), (0, 2), (1, 2, 3)]}
    KEPT_GROUPS.extend(groups.values() if torch.__version__ < "2.8" else ())
    mine = [(ranks, own()) for ranks in groups if RANK in ranks]
    works = [dist.all_reduce(value, group=groups[ranks], async_op=True)
             for ranks, value in mine[::1 if RANK < 2 else -1]]     # groups need no common order
    assert all(work.wait() for work in works)
    assert all(value.item() == sum(ranks) for ranks, value in mine)
    assert type(groups[mine[0][0]]) is dist.ProcessGroup
    for group in groups.values():
        dist.destroy_process_group(group)
    if BINDS_CPUS:
        assert summed(dist.split_group(split_ranks=[[0, 3], [1, 2]])) == 3
        assert summed(dist.split_group(split_ranks=[[0, 1], [2, 3]])) == (1, 5)[RANK // 2]


def check_pairs():
    got = torch.empty(300_000)
    works = dist.batch_isend_irecv([dist.P2POp(dist.isend, own(len(got)), (RANK + 1) % SIZE),
                                    dist.P2POp(dist.irecv, got, (RANK - 1) % SIZE)])
    assert all(work.wait() for work in works) and got.eq((RANK - 1) % SIZE).all()
    if RANK:
        dist.send(own(), 0, tag=7)
    else:
        assert {dist.recv(got[:1], tag=7): got[0].item() for _ in ALL[1:]} == {1: 1, 2: 2, 3: 3}
    dist.monitored_barrier()


def check_tags_and_order():
    peer, got = torch.tensor(RANK ^ 2), torch.zeros(20, 2).T      # its rows are not contiguous
    sends = [dist.isend(torch.tensor([10.0 * tag + k]), peer, tag=tag)
             for k in range(10) for tag in (0, 1)]
    for tag in (1, 0):
        for k in range(10):
            dist.recv(got[0, 10 * tag + k:][:1], peer, tag=tag)
    assert all(work.wait() for work in sends) and got[0].tolist() == list(range(20))


def check_uneven_all_to_all():
    """Rank r gets r rows of each rank, so rank 0 gets an empty tensor."""
    whole, got = own(2 * TOTAL).view(-1, 2), torch.empty(RANK * SIZE, 2)
    dist.all_to_all_single(got, whole, numpy.full(SIZE, RANK), numpy.arange(SIZE))
    assert got[:, 1].tolist() == sorted(ALL * RANK)


def check_stores():
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    for store in (dist.distributed_c10d._get_default_store(), dist.TCPStore(host, port)):
        store.add("count", RANK)
        winner = store.compare_set("first", "", str(RANK))
        store.set(f"of{RANK}", winner * 100_000)
        assert {store.get(f"of{rank}") for rank in ALL} == {winner * 100_000}
        assert store.add("count", 0) == TOTAL


def reserve_offset(holder):
    """Any connection of this machine may use a port beside MASTER_PORT."""
    for offset in range(1, 64):
        with contextlib.suppress(OSError):
            holder.bind(("", int(os.environ["MASTER_PORT"]) + offset))
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            return offset
    raise OSError("no port is free")


def check_a_store_that_is_served_late():
    """Rank 2 is at the door long before rank 0 has heard from rank 3."""
    world = dist.distributed_c10d._get_default_store()
    holder = socket.socket()
    if RANK == 0:
        world.set("offset", str(reserve_offset(holder)))
    offset = int(world.get("offset"))
    for _ in range(30 * (RANK == 3)):
        world.add("busy", 1)
    if RANK == 3:
        world.set("ready", "")
    if RANK == 0:
        world.wait(["ready"])
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]) + offset,
                          is_master=RANK == 0, timeout=timedelta(minutes=1))
    store.add("count", RANK)
    dist.barrier()
    assert store.add("count", 0) == TOTAL
    dist.barrier()


def check_coalesced_and_futures():
    values = [own(), own(2)]
    with dist._coalescing_manager():
        for value in values:
            dist.all_reduce(value)
    assert torch.cat(values).tolist() == [TOTAL] * 3
    future = dist.all_reduce(own(), async_op=True).get_future()
    assert future.then(lambda done: done.value()[0] + 1).wait().item() == TOTAL + 1


def check_other_groups_in_a_callback():
    for group in dist.new_subgroups(2)[0], dist.new_group():
        future = dist.all_reduce(own(), async_op=True).get_future()
        total = sum(dist.get_process_group_ranks(group))
        assert future.then(lambda _, group=group: summed(group)).wait() == total
        assert summed(group) == total


def check_destroyed_groups_are_freed():
    tables = getattr(dist.distributed_c10d._world, "pg_flight_recorder_hooks", {})
    count, group = len(tables), dist.new_group()
    dist.destroy_process_group(group)
    assert len(tables) == count


def check_what_frameworks_ask_of_a_backend():
    group, timeout = dist.new_group(), timedelta(hours=9)
    dist.distributed_c10d._set_pg_timeout(timeout, group)
    backend = group._get_backend(torch.device("cpu"))
    assert backend.options._timeout == timeout and not backend._supports_time_estimate


def check_profiler():
    with torch.autograd.profiler.profile(record_shapes=True) as profile:
        dist.all_reduce(own(3))
    assert [(event.input_shapes, event.is_async) for event in profile.function_events
            if event.name == "gloo:all_reduce"] == [([[3]], True)]
    cycles = torch.profiler.schedule(wait=0, warmup=0, active=1)
    with torch.profiler.profile(schedule=cycles, record_shapes=True) as profile:
        for _ in range(3):      # a call that outlasts its cycle
            work = dist.all_reduce(own(3), async_op=True) if RANK == 0 else None
            profile.step()
            (work or dist.all_reduce(own(3), async_op=True)).wait()


def check_kinds_of_tensors():
    with torch.inference_mode():
        assert summed() == TOTAL
    leaf = own().requires_grad_()
    square = leaf * leaf
    dist.all_reduce(leaf)
    square.backward()
    sparse = torch.sparse_coo_tensor([[0, RANK]], [1.0, 2.0], (SIZE,))
    dist.all_reduce(sparse)
    assert sparse.to_dense().tolist() == [6, 2, 2, 2]
    for dtype in (torch.bool, torch.complex64):
        scalar = torch.tensor(RANK).to(dtype)
        dist.all_reduce(scalar)
        assert scalar == torch.tensor(TOTAL).to(dtype)


def check_compiled():
    group = dist.group.WORLD

    def traced(value):
        value = functional.all_gather_tensor(value + 1, 0, group)
        dist.all_reduce(value)
        return functional.reduce_scatter_tensor(value, "sum", 0, group) * 2

    def broken(value):
        dist.barrier()
        dist.all_reduce(value, async_op=True).wait()
        return value + 1
    for function in (traced, torch.compile(traced, backend="aot_eager", fullgraph=True)):
        assert function(own()).tolist() == [(RANK + 1) * SIZE * SIZE * 2]
    assert torch.compile(broken, backend="eager")(own()).item() == TOTAL + 1


def trains_as_one_process(wrap):
    torch.manual_seed(1)
    alone = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 4))
    data = torch.randn(3, SIZE, 2, 8)
    models = {alone: data, wrap(copy.deepcopy(alone)): data[:, RANK]}
    for model, batches in models.items():
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        for batch in batches:
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    with torch.no_grad():
        assert_close(*(model(data[0, 0]) for model in models))


def check_ddp():
    trains_as_one_process(lambda model: DistributedDataParallel(model, bucket_cap_mb=0.0001))
    trains_as_one_process(lambda model: DistributedDataParallel(model, find_unused_parameters=True))


def check_a_hook_with_a_second_sum():
    def hook(_, bucket):
        def again(done):
            summed = dist.all_reduce(done.value()[0], async_op=True).get_future().wait()[0]
            return summed / SIZE**2
        return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(again)

    def hooked(model):
        model = DistributedDataParallel(model, bucket_cap_mb=0.0001)
        model.register_comm_hook(None, hook)
        return model
    trains_as_one_process(hooked)


def check_meshes():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    assert summed(mesh.get_group("outer")) == 2 * (RANK % 2) + 2
    assert copy.deepcopy(mesh) == mesh
    if IS_NEW:
        from torch.distributed.fsdp import fully_shard
        trains_as_one_process(lambda model: fully_shard(model, mesh=mesh))
        trains_as_one_process(lambda model: fully_shard(model, mesh=mesh._flatten()))


def check_second_world():
    dist.barrier()
    dist.destroy_process_group()
    device = torch.device("cpu:0") if BINDS_CPUS else None
    dist.init_process_group("cpu:gloo", f"file://{os.getcwd()}/meet", rank=RANK, world_size=SIZE,
                            device_id=device)
    assert (dist.get_backend(), dist.group.WORLD.bound_device_id) == ("cpu:gloo", device)
    assert summed(dist.new_subgroups(2)[0]) + summed(dist.new_group()) == (7, 11)[RANK // 2]


dist.init_process_group("gloo", timeout=timedelta(minutes=2))
with open(os.path.join(sys.argv[1], f"rank{RANK}"), "w", buffering=1) as results:
    for name in [name for name in globals() if name.startswith("check_")]:
        try:
            globals()[name]()
            print(name, "passed", file=results)
        except Exception:
            print(name, traceback.format_exc(), file=results)
            raise       # the other ranks would wait for this one's calls
dist.barrier()
dist.destroy_process_group()
