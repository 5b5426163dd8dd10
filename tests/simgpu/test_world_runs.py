"""Whole runs with `parallel: torchrun` on the simulated GPU."""
import json
import subprocess

import harness
import pytest
import torch
from loop import forks
from torchrun import runs as world_runs

import simgpu
from simgpu import runs
from viaduct.torchrun import divergence
from viaduct.torchrun.equal.training import Training
from viaduct.torchrun.gradients import changes
from viaduct.torchrun.gradients.codec import Rounding, rounding

LOCAL = {"mode": "local", "every": 3, "growth": 0}


@pytest.fixture(scope="module")
def socket():
    with forks.server("torch._dynamo", *runs.PRELOADED) as path:
        yield path


@pytest.fixture
def run(socket, workspace, monkeypatch):
    monkeypatch.setattr(world_runs, "_can_mount", lambda: False)    # a fork would not see a mount

    def run(name, ranks, between, notices=(), **options):
        folder, faults = workspace / name, options.get("faults", ())
        world = world_runs.World(
            folder, forks.PRELOADED, socket, runs.HERE / "world_job.py", folder,
            json.dumps(options), ranks=ranks, sync={"between": between},
            **({"saves": "out", "resume_args": ["--resume"]} if faults else {}))
        if faults:
            (folder / "hold").touch()
        process = world.start(VIADUCT_SPARE="off", TEST_SITECUSTOMIZE="1")
        if faults:
            world.wait_for(lambda: process.poll() is not None
                           or harness.events(world.dir, "checkpoint"))
            (folder / "hold").unlink()
        world.ends(process)
        return runs.checked(folder, ranks, faults, notices)
    return run


def test_a_kill_and_the_fallback_change_no_bit(run):
    killed = run("killed", (2, 1), {}, ["restarted"], kind="ddp", save=2, faults=["a1:kill:6"])
    runs.assert_same(killed, run("plain", (2, 1), {}, ["gpu_fallback"], kind="ddp", switches={
        "a0": {"pinning": False}, "a1": {"streams": False}}))
    runs.assert_close(killed, run("cpus", (2, 1), {}, kind="ddp", cpu="ab"))
    gradient_bytes = 4 * len(killed["a0"]["weights"])
    assert killed["b0"]["first"] == 3
    assert killed["a0"]["copied"][-1] == {"pinned": 2 * gradient_bytes, "pageable": 0}
    assert killed["a1"]["copied"][-1] == {"pinned": gradient_bytes, "pageable": 0}


@pytest.mark.parametrize(("kind", "ranks"), [("ddp", (2, 1)), ("fsdp", (2, 2))])
def test_a_local_step_stays_on_the_gpus(run, kind, ranks):
    found = run("gpus", ranks, LOCAL, kind=kind, bucket_mb=0.001)
    runs.assert_close(found, run("cpus", ranks, LOCAL, kind=kind, cpu="ab"))
    for result in found.values():
        assert result["copied"][4] == {"pinned": 0, "pageable": 0}


@pytest.mark.parametrize(("kind", "ranks"), [
    ("ddp", (2, 1)), pytest.param("fsdp", (2, 2), marks=pytest.mark.full)])
def test_an_overlap_and_a_save_in_it_give_the_weights_of_cpus(run, kind, ranks):
    between = {**LOCAL, "overlap": 2, "outer": "auto"}
    runs.assert_close(run("gpus", ranks, between, kind=kind, buffers=True),
                      run("cpus", ranks, between, kind=kind, buffers=True, cpu="ab"))


@pytest.fixture
def complete(socket, workspace, monkeypatch):
    monkeypatch.setattr(world_runs, "_can_mount", lambda: False)
    return lambda job, ranks, *words: world_runs.World(
        workspace, forks.PRELOADED, socket, runs.HERE / job, *words, ranks=ranks).completed(
        VIADUCT_SPARE="off", TEST_SITECUSTOMIZE="1")


def test_a_group_over_sites_keeps_the_rules_of_nccl(complete):
    complete("rules_job.py", (2, 1))


@pytest.mark.parametrize("sites", ["gpus", "mixed"])
def test_all_sites_make_a_mesh_in_the_same_way(complete, sites):
    complete("mesh_job.py", (2, 2), sites)


def test_host_buffers_keep_their_type_inside_zero_init(complete, root):
    subprocess.run(["bash", "tests/oracle/venv.sh", "old_deepspeed"], cwd=root, check=True)
    complete("zero_job.py", (2, 1))


@pytest.fixture
def captured(socket, workspace, monkeypatch):
    monkeypatch.setattr(world_runs, "_can_mount", lambda: False)
    return lambda kind: world_runs.World(workspace, forks.PRELOADED, socket,
                                         runs.HERE / "captured_job.py", kind, saves="out",
                                         resume_args=["--resume"])


def test_a_capture_by_torchtitan_ends_the_run_and_names_the_switch(captured, root):
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=root, check=True)
    world = captured("titan")
    world.failed(VIADUCT_SPARE="off", TEST_SITECUSTOMIZE="1")
    assert "config.training.disable_cuda_graphs = True" in json.dumps(harness.report(world.dir))
    assert [world.output(site).count("a start") for site in "ab"] == [1, 1]


def test_a_program_that_does_without_its_graph_still_restarts(captured):
    world = captured("catches")
    assert "CUDA graph" not in json.dumps(
        world.completed(VIADUCT_SPARE="off", TEST_SITECUSTOMIZE="1"))
    assert world.output("a").count("a start") == 2


def test_all_ranks_carry_the_load(complete):
    complete("slices_job.py", (3, 1))


def test_three_sites_divide_a_coded_sum_as_cpus_do(complete):
    complete("three_sites_job.py", (2, 1, 1))


def test_fsdp_goes_on_while_its_sums_cross(complete):
    complete("deferred_job.py", (2, 2))


@pytest.mark.full
def test_fsdp_with_bf16_trains_as_on_cpus(run):
    runs.assert_close(run("gpus", (2, 2), {}, kind="fsdp", bf16=True),
                      run("cpus", (2, 2), {}, kind="fsdp", bf16=True, cpu="ab"))


def test_only_codes_reach_the_host_of_a_gpu_site_beside_a_cpu_site(run):
    found = run("mixed", (2, 1), {"codec": "int4"}, kind="ddp", cpu="b")
    code_bytes = 0.54 * len(found["a0"]["weights"])
    for rank, codes in ("a0", 3), ("a1", 2):
        assert found[rank]["copied"][-1] == pytest.approx(
            {"pinned": codes * code_bytes, "pageable": 0}, rel=0.1)


@pytest.mark.parametrize("name", ["bf16", "int8", "int4"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_a_gpu_makes_and_reads_the_codes_of_a_cpu(name, dtype):
    sizes = [300, 1, 0, 127, 700, 65, 3]
    codec, firsts = Rounding(name, sizes), range(256, sum(sizes), 256)
    for odd in 0, 2e38, torch.inf, torch.nan:
        row = torch.randn(sum(sizes), generator=torch.Generator().manual_seed(1)).to(dtype)
        row[500:502] = odd
        pieces, there = row[256:].split(256), row.to(simgpu.DEVICE)
        codes = list(map(codec.encode, pieces, firsts))
        with simgpu.counted() as counts:
            made = codec.encode_pieces(there, firsts)
            values = codec.decode_pieces(codes, there, firsts)
        wanted = codes, torch.cat(list(map(codec.decode, codes, pieces))), row
        torch.testing.assert_close((made, values.cpu(), there.cpu()), wanted, rtol=0, atol=0,
                                   equal_nan=True)
        assert odd or (counts["copies"] == 3 and counts["kernels"] < 40)


@pytest.mark.parametrize("name", ["none", "int4"])
def test_a_gpu_merges_for_a_save_with_the_bits_of_a_cpu(name, monkeypatch):
    def merged(change):
        codes, total = changes.encode("w", change, rounding(name)), change.new_ones(change.shape)
        changes.add("w", total, codes, rounding(name), 3)
        return total, sum(map(len, codes.values()))
    change = torch.randn(70, 90, generator=torch.Generator().manual_seed(1)).T
    (right, code_bytes), there = merged(change), change.to(simgpu.DEVICE)
    torch.testing.assert_close(right, 1 + 3 * change, rtol=0, atol=1)
    monkeypatch.setattr(changes, "PIECE_ELEMS", 2048)
    with simgpu.counted() as counts:
        total, _ = merged(there)
    assert torch.equal(total.cpu(), right)
    assert sum(size for key, size in counts.items() if key.startswith("to_")) < 2.1 * code_bytes


def test_the_check_for_nan_never_waits_for_the_gpu():
    weight, told = torch.ones(64).to(simgpu.DEVICE).requires_grad_(), []
    optimizer = torch.optim.SGD([weight], 0.1)
    weights = divergence.Weights(False, lambda turns, _: told.extend(turns[len(told):]), int)
    weights.add_optimizer(optimizer)
    weight.data[3] = float("nan")
    with simgpu.counted() as counts:
        for step in range(4):
            weights.look(step)
    torch.sim.synchronize()
    weights.look(4)
    assert (counts["waits"], counts["copies"]) == (0, 1) and told == [(0, True)]


def test_the_comparison_of_weights_never_waits_for_the_gpu():
    found = []
    for device in "cpu", simgpu.DEVICE:
        weight = torch.arange(64.0).to(device).requires_grad_()
        weight.grad = -weight.detach()
        training, optimizer = Training(found.append, False), torch.optim.SGD([weight], 0.1)
        with simgpu.counted() as counts:
            training.after_step(optimizer)
        torch.sim.synchronize()
        training.flush()
    assert (counts["waits"], counts["copies"]) == (0, 1)
    assert found[0].weights and found[0] == found[1]
