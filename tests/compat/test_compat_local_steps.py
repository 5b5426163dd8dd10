"""What a release stored with local steps opens today, although the modules have moved since."""
import os
import shutil
import subprocess
from pathlib import Path

import harness
import pytest
from loop import forks
from releases import TODAY, WITH_TORCHRUN, release
from stored import lose_checkpoints_after
from test_compat_own_loops import JOB, LOCAL, check_resume
from torchrun.runs import World

# Before the first step, a model has hooks of Viaduct, and torch.save stores their classes by name.
PICKLES = """
if run.step == 0 and run.rank == 0:
    torch.save([model, viaduct.may_read], folder / "early.pt")
"""
LOADS = """
import sys, torch, viaduct
model, may_read = torch.load(sys.argv[1], weights_only=False)
assert model._forward_pre_hooks and may_read is viaduct.may_read
model(torch.ones(2, 4))
"""


@pytest.fixture(params=WITH_TORCHRUN)
def old(request, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)     # each build brings its own package
    return release(request.param)


def test_an_own_loop_resumes_and_its_pickled_model_loads(old, workspace, monkeypatch):
    script = workspace / "pickles.py"
    script.write_text(JOB.read_text().replace("\nloader = ", f"{PICKLES}loader = "))
    with forks.path("warm_loop") as path:
        monkeypatch.setenv("PATH", path)
        check_resume(old, workspace, script, "rows", 10, sync={"between": LOCAL})
        check = workspace / "loads.py"
        check.write_text(LOADS)
        subprocess.run(["python3", check, workspace / "whole/early.pt"], check=True,
                       env={**os.environ, "PYTHONPATH": str(TODAY.tree / "python")})


def complete(world, build, monkeypatch, *words):
    """Returns the last line of each site's program."""
    monkeypatch.setattr(harness, "PROGRAM", str(build.program))
    world.completed(*words, LD_LIBRARY_PATH=str(build.tree))
    lines = [world.output(site).splitlines() for site in "ab"]
    assert Path(lines[0][-2].removeprefix("package ")).samefile(
        build.tree / "python/viaduct/__init__.py")
    return [each[-1] for each in lines]


def test_the_copy_of_an_unchanged_program_resumes_and_unpacks(old, workspace, monkeypatch):
    """Equal weights need the outer momentum, which only the copy has."""
    with forks.python() as python:
        world = World(workspace, Path(__file__).with_name("torchrun_job.py"), saves="out",
                      resume_args=["--resume"], checkpoint={"keep": 10},
                      forking=None if harness.FULL else python,
                      sync={"between": {**LOCAL, "every": 2}})
        wanted = complete(world, old, monkeypatch)
        saved = (world.site("a") / "out/save.pt").read_bytes()
        lose_checkpoints_after(world.dir, 4)
        for lost in world.dir / "state/folder", world.site("a") / "out", world.site("b") / "out":
            shutil.rmtree(lost)
        subprocess.run([TODAY.program, "ckpt", "unpack", world.dir / "ckpt/b/step-00000004",
                        workspace / "unpacked"], check=True, env=TODAY.environment())
        assert (workspace / "unpacked/save.pt").read_bytes() == saved
        found = complete(world, TODAY, monkeypatch, "--resume")
    assert found == [line.replace("from step 0", "from step 4") for line in wanted]


@pytest.mark.full
def test_a_joined_site_resumes_with_the_spec_that_it_has_kept(workspace, monkeypatch):
    """With 0.4.0's four servers it needs 61 connections, and with today's one server only 55."""
    monkeypatch.delenv("PYTHONPATH", raising=False)
    sites = [{"name": "a", "ranks": 1, "threads": 32,
              "door": f"127.0.0.1:{harness.free_ports(1)[0]}"},
             {"name": "b", "ranks": 3, "threads": 1, "via": "join"}]
    world = World(workspace, Path(__file__).with_name("torchrun_job.py"), saves="out", sites=sites,
                  resume_args=["--resume"], checkpoint={"keep": 10}, coordinator={"door": "a"})

    def last_line(build, *words):
        monkeypatch.setattr(harness, "PROGRAM", str(build.program))
        run = world.start(*words, LD_LIBRARY_PATH=str(build.tree))
        join = world.join("b", LD_LIBRARY_PATH=str(build.tree))
        assert not world.ends(run)["restarts"] and join.wait() == 0, world.story()
        return world.output("b").splitlines()[-1]

    wanted = last_line(release("38840142"))
    lose_checkpoints_after(world.dir, 4)
    shutil.rmtree(workspace / "join-b/ckpt")
    assert last_line(TODAY, "--resume") == wanted.replace("from step 0", "from step 4")
