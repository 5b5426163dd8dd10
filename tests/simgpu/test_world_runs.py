"""Whole runs with `parallel: torchrun` on the simulated GPU."""
import json

import harness
import pytest
from loop import forks
from world import runs as world_runs

from simgpu import runs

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
    found = run("gpus", ranks, LOCAL, kind=kind)
    runs.assert_close(found, run("cpus", ranks, LOCAL, kind=kind, cpu="ab"))
    for result in found.values():
        assert result["copied"][4] == {"pinned": 0, "pageable": 0}
