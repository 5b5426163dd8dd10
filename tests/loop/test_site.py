"""A site's ranks: their messages, their data places, the models that they refuse, and their end."""
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from mesh_ranks import Ranks
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.pipelining import PipelineStage
from torch.distributed.tensor import DTensor, Partial, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard
from torch.nn.parallel import DistributedDataParallel

PYTHON = str(Path(__file__).resolve().parents[2] / "python")
sys.path.insert(0, PYTHON)
from viaduct import join  # noqa: E402
from viaduct.common.tensors import local_shards  # noqa: E402
from viaduct.loop.mesh import models, nccl, transport_check  # noqa: E402
from viaduct.loop.mesh.site import ROOM_BYTES, Site, _start, lost_peer  # noqa: E402


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    made = Ranks(4, tmp_path_factory.mktemp("ranks"))
    yield made
    made.close()


def check_messages():
    site = Site(nn.Linear(1, 1))
    for length in 0, ROOM_BYTES - 1, ROOM_BYTES + 1, 200_000, 3:
        said = [(bytes(range(rank, 251)) * 900)[:max(length - rank, 0)] for rank in range(4)]
        assert site.gather(said[site.rank]) == said
        assert site.broadcast(said[site.rank], source=1) == said[1]
        assert site.broadcast(said[site.rank]) == said[0]
    site.gather(b"x" * 9000)
    with mock.patch.object(site, "collective", wraps=site.collective) as counted:
        site.gather(b"x" * 300)
        site.gather(b"x" * 9001)
    assert counted.call_count == 2
    site.close()
    with pytest.raises(RuntimeError, match="has left the run"):
        site.gather(b"")


def test_messages_of_any_length_arrive_and_usual_ones_take_one_collective(ranks):
    ranks(check_messages)


def check_early_close():
    for source in range(12):
        site = Site(nn.Module())
        assert site.gather(b"a") == [b"a"] * 4 and site.broadcast(b"b", source % 4) == b"b"
        site.close()


def test_a_rank_that_closes_first_does_not_break_the_last_message(ranks):
    ranks(check_early_close)


def check_stages():
    model = nn.Linear(2, 2)
    run = join(model)
    stage = PipelineStage(model, dist.get_rank(), 4, torch.device("cpu"))
    with pytest.raises(ValueError, match="stages of a pipeline"):
        next(iter(run.steps(1)))
    Site(nn.Linear(2, 2)).check_stages()        # a student beside a teacher in stages
    mesh = init_device_mesh("cpu", (4, 1), mesh_dim_names=("pp", "dp"))
    Site(nn.ModuleDict({str(stage.stage_index): model}), mesh["dp"]).check_stages()


def test_pipeline_stages_with_equal_names_are_no_replicas(ranks):
    ranks(check_stages)


def check_data_places():
    rank = dist.get_rank()
    grid = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    line = init_device_mesh("cpu", (1, 4), mesh_dim_names=("dp", "tp"))

    def columns(mesh):
        return parallelize_module(nn.Linear(4, 8), mesh["tp"], ColwiseParallel())

    def stage():
        model = nn.Module()
        model.add_module(f"layer{rank % 2}", nn.Linear(4, 4))
        return model

    for model, mesh, place in (
            (columns(line), line, (0, 1)),
            (fully_shard(columns(line), mesh=line["dp"]), line, (0, 1)),
            (fully_shard(columns(grid), mesh=grid["dp"]), grid, (rank // 2, 2)),
            (fully_shard(stage(), mesh=grid["dp"]), grid, (rank // 2, 2)),
            (DistributedDataParallel(stage(), process_group=grid["dp"].get_group()), grid,
             (rank // 2, 2)),
            (stage(), grid, (rank // 2, 2))):
        with pytest.raises(ValueError, match="cannot tell which ranks.*data_mesh="):
            Site(model)
        site = Site(model, mesh["dp"])
        assert (site.data_rank, site.data_size) == place
    for wrong, words in ((grid, "2 dimensions"), ("dp", "must be a DeviceMesh"),
                         (grid["dp"] if rank else None, "each rank must give"),
                         (grid["dp"] if rank else line["tp"], "of the same size")):
        with pytest.raises(ValueError, match=words):
            Site(nn.Linear(1, 1), wrong)
    # Stages that each count their layers from 0, and then true copies.
    for model in nn.Linear(4, 4), fully_shard(nn.Linear(4, 4), mesh=grid["dp"]):
        with pytest.raises(ValueError, match="ranks 0 and 1 have the same samples.*'bias'"):
            Site(model, grid["dp"])
    assert Site(DistributedDataParallel(nn.Linear(4, 4)), grid["dp"]).data_size == 2
    sharded = fully_shard(nn.Linear(4, 4), mesh=grid)
    sharded(torch.zeros(4))     # leaves whole copies
    assert Site(sharded).data_rank == rank and isinstance(sharded.weight, DTensor)


def test_data_mesh_is_asked_for_where_it_cannot_be_known(ranks):
    ranks(check_data_places)


def check_refusals():
    rank, line = dist.get_rank(), init_device_mesh("cpu", (4,))

    def ignoring(name):
        model = nn.ModuleDict({"all": nn.Linear(1, 1), name: nn.Linear(1, 1)})
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(
            model, [f"{name}.weight", f"{name}.bias"])
        return DistributedDataParallel(model)

    def holding(placement, shape):
        return nn.ParameterDict({"w": DTensor.from_local(
            torch.zeros(2), line, [placement], shape=torch.Size(shape), stride=(1,))})

    for model, words in (
            (ignoring("expert"), "DDP ignores 'expert.weight'.*name of its own"),
            (FullyShardedDataParallel(nn.Linear(4, 4), device_id=torch.device("cpu"),
                                      use_orig_params=True), "FSDP1.*fully_shard"),
            (nn.Linear(1, 1, device="meta" if rank == 2 else "cpu"), "rank 2: 'weight'.*to_empty"),
            (nn.LazyLinear(3), "lazy.*forward pass"),
            (holding(Partial(), (2,)), "'w'.*Shard or Replicate"),
            (holding(_StridedShard(0, split_factor=2), (8,)), "'w'.*not contiguous"),
            (holding(Shard(0), (7,)), "rank 3: 'w'.*torch.chunk")):
        with pytest.raises(ValueError, match=words):
            Site(model, line)
    assert Site(ignoring(f"expert{rank}"), line).data_size == 4


def test_models_that_would_be_silently_wrong_are_refused_on_all_ranks(ranks):
    ranks(check_refusals)


def check_names():
    inner = nn.ModuleDict({"module": checkpoint_wrapper(nn.Linear(1, 1, bias=False)),
                           "fast": torch.compile(nn.Linear(1, 1, bias=False), backend="eager")})
    model = torch.compile(DistributedDataParallel(inner), backend="eager")
    assert local_shards.unwrap(model) is inner and Site(model).data_size == 4
    assert [name for name, _ in models.named(model)] == ["module.weight", "fast.weight"]


def test_names_are_without_wrappers(ranks):
    ranks(check_names)


def test_a_mistake_of_the_script_is_no_lost_peer():
    assert not any(map(lost_peer, (None, RuntimeError("shapes differ"),
                                   ConnectionResetError("Connection reset by peer"))))


ENDINGS = """
import os, sys, torch, torch.distributed as dist
from viaduct.loop.mesh.site import Site, lost_peer
from viaduct.loop.mesh.sums import Sums

def rank_of(ending):
    if ending == "script starts":
        dist.init_process_group("gloo")
    model = torch.nn.Linear(3, 3)
    site = Site(model)
    sums = Sums(site, dict(model.named_parameters()))
    def mean():
        return sums.average({"bias": torch.ones(3) * site.rank}, 1, ["bias"])["bias"].tolist()
    assert mean() == [0.5] * 3
    if ending == "destroys":
        dist.destroy_process_group()
    if ending == "dies" and site.rank:
        os._exit(0)
    try:
        assert mean() == [0.5] * 3 and ending != "dies"
    except RuntimeError as why:
        assert ending == "dies" and lost_peer(why), why
    if ending == "closes":
        site.close()
        dist.barrier()

for ending, port in zip(sys.argv[1::2], sys.argv[2::2]):
    children = []
    for rank in "01":
        children.append(os.fork())
        if not children[-1]:
            os.environ.update(RANK=rank, MASTER_PORT=port)
            rank_of(ending)
            sys.exit()
    print(ending, [os.waitpid(child, 0)[1] for child in children], flush=True)
"""


def test_ranks_start_from_the_environment_and_end_cleanly():
    endings = ["just ends", "closes", "destroys", "script starts", "dies"]
    stores = [dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
              for _ in endings]
    done = subprocess.run(
        [sys.executable, "-c", ENDINGS,
         *(word for ending, store in zip(endings, stores) for word in (ending, str(store.port)))],
        env={**os.environ, "PYTHONPATH": PYTHON, "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1",
             "TORCHELASTIC_USE_AGENT_STORE": "True", "GLOO_SOCKET_IFNAME": "lo",
             "OMP_NUM_THREADS": "1"}, capture_output=True, text=True, timeout=240)
    assert done.stdout.splitlines() == [f"{ending} [0, 0]" for ending in endings], done.stderr


def check_votes(port):
    store = dist.TCPStore("127.0.0.1", port)
    with mock.patch.object(dist.distributed_c10d, "_get_default_store", lambda: store):
        site = Site(nn.Module())
    with mock.patch("viaduct.loop.mesh.site.VOTE_WAIT", timedelta(milliseconds=20)):
        assert site.rank == 1 or not site.all_come("late")
    site.barrier()
    keys = store.num_keys()
    site.barrier()
    with mock.patch("viaduct.loop.mesh.site.VOTE_WAIT", timedelta(hours=1)):
        assert site.rank != 1 or not site.all_come("late"), "the others have given up"
        assert all(site.all_come(key) for key in "abc")
    site.barrier()
    assert store.num_keys() == keys
    site.close()


def test_a_vote_has_one_answer_even_for_a_rank_that_comes_late(ranks):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ranks(check_votes, store.port)


@mock.patch.object(transport_check, "MESSAGE_ELEMENTS", 1000)
def check_wire_proof():
    site, gpu, told = Site(nn.Module()), torch.device("cpu"), transport_check.notices
    for name in "all_reduce", "reduce_scatter", "all_gather", "broadcast", "all_to_all":
        trial, call = getattr(transport_check, name), name.replace("all_reduce", "begin_mean")
        real = getattr(nccl, call)

        def one_number_wrong(taken, *rest, real=real):
            if work := real(taken, *rest):
                work.wait()
            taken[-1] += 0.01 * (site.rank == 2)
            return mock.Mock()

        good, bad = transport_check.Proofs(site), transport_check.Proofs(site)
        assert good.passes(trial, gpu) and not told
        with mock.patch.object(nccl, call, one_number_wrong):
            assert good.passes(trial, gpu), "a trial runs once"
            assert not bad.passes(trial, gpu) and f"to rank 2 in {name}" in told.pop()
        assert not bad.passes(transport_check.broadcast, gpu) and not told
    with mock.patch.dict(os.environ, VIADUCT_NCCL="off" if site.rank == 1 else "auto"):
        assert not transport_check.Proofs(site).passes(None, gpu) and not told
    site.close()


def test_all_ranks_leave_a_wire_that_delivers_wrong_data(ranks):
    ranks(check_wire_proof)


@pytest.mark.parametrize("in_run", [True, False])
def test_in_a_run_nccl_waits_for_weeks(monkeypatch, in_run):
    monkeypatch.setenv("VIADUCT_RUN", "run" * in_run)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    with mock.patch.object(dist, "init_process_group") as init:
        _start()
    (backend,), wait = init.call_args.args, init.call_args.kwargs["timeout"]
    assert "cuda:nccl" in backend
    assert (timedelta(weeks=2) < wait < timedelta(milliseconds=1 << 31)) if in_run else wait is None
