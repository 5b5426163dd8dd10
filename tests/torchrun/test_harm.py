"""Notices that stop a run: nothing is lost or exported, and `accept` or the remedy resumes it."""
import subprocess

import harness
import pytest
import torch
from torchrun.runs import World
from torchrun.trees import write

from viaduct.common.checkpoint.directory import Directory
from viaduct.torchrun.folder import attach

SAVES = """import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
path, reads, kill_step = sys.argv[1], "--resume" in sys.argv, int(sys.argv[2])
weight = torch.zeros(64, requires_grad=True)
frozen = torch.zeros(100_000)   # the save lacks it, as that of an adapter does
optimizer, done = torch.optim.SGD([weight, frozen], 0.01), 0
if reads:
    weight.data, done = torch.load(path)["weight"], torch.load(path)["step"]
os.makedirs("out", exist_ok=True)
for step in range(done + 1, 21):
    optimizer.zero_grad()
    (weight - torch.arange(64)).square().sum().backward()
    dist.all_reduce(weight.grad)
    optimizer.step()
    print("STEP", step, flush=True)
    if step == 2 and not dist.get_rank():
        open("out/began.dat", "w").write("small")
        open("out/predictions.npy", "w").write("large" * 100)
    if step % 10 == 0 and not dist.get_rank():
        torch.save({"weight": weight, "step": step}, path)
    if step == kill_step and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
"""


def world_of(workspace, source, *args, **keys):
    write(workspace, {"work/train.py": source} if keys.get("hub") else {"train.py": source})
    return World(workspace, workspace / ("work/train.py" if keys.get("hub") else "train.py"),
                 *args, **keys)


@pytest.mark.parametrize("resume_args", [[], ["--resume", "out/step-*"]], ids=["unread", "pattern"])
def test_a_restart_that_ignores_its_save_stops_before_it_saves(workspace, forked, resume_args):
    world = world_of(workspace, SAVES, "out/last.pt", 14, ranks=(1,), saves="out",
                     resume_args=resume_args, export={})
    said = world.failed()
    assert "add `accept: [not_resumed]` to the spec" in said
    assert f" run {world.spec} --resume " in said.partition("resume with:")[2]
    assert world.output("a").count("STEP 9\n") == 1 and not (world.dir / "export/float").exists()
    assert torch.load(world.site("a") / "out/last.pt")["step"] == 10
    assert world.completed("--resume", "worker.resume_args=[--resume]")["steps"] == 20
    assert not list(world.dir.glob("ckpt/*/*/kept"))
    assert "pruning" not in "".join(world.notices("restarted"))
    assert world.output("a").count("STEP 9\n") == 1


@pytest.mark.full
def test_the_same_resume_stops_again_until_the_spec_accepts_it(workspace, forked):
    world = world_of(workspace, SAVES, "out/last.pt", 14, ranks=(1,), saves="out", resume_args=[])
    world.failed()
    world.failed("--resume")
    world.completed("--resume", "accept=[not_resumed]")
    assert world.output("a").count("STEP 9\n") == 2


# It writes nothing before its first save, and makes three steps before it loads.
WARMS_UP = SAVES.replace("step == 2 and", "False and").replace("if reads:", """for _ in range(3):
    weight.sum().backward()
    optimizer.step()
if reads:""")


def test_a_program_may_make_steps_before_it_loads_its_save(workspace, forked):
    world = world_of(workspace, WARMS_UP, "out/last.pt", 14, ranks=(1,), saves="out",
                     resume_args=["--resume"])
    world.completed()
    assert world.output("a").count("STEP 1\n") == 1 and not world.notices("not_resumed")


@pytest.mark.full
@pytest.mark.parametrize("change", [("step % 10 == 0", "step % 10 == 0 or os.path.exists('killed')"
                                     " and step == 1"), ("done + 1, 21", "done + 1, 2 if os.path."
                                                         "exists('killed') else 21")],
                         ids=["saves", "ends"])
def test_an_early_save_or_end_is_no_warm_up(workspace, forked, change):
    world = world_of(workspace, WARMS_UP.replace(*change), "out/last.pt", 14, ranks=(1,),
                     saves="out", resume_args=[])
    assert "accept: [not_resumed]" in world.failed()
    assert world.output("a").count("STEP 2\n") == 1
    world.completed("--resume", "worker.resume_args=[--resume]")
    assert world.output("a").count("STEP 9\n") == 1


@pytest.mark.parametrize("is_named", [False, pytest.param(True, marks=pytest.mark.full)])
def test_the_best_weights_are_a_save_only_if_the_spec_names_them(workspace, forked, is_named):
    world = world_of(workspace, SAVES, "out/model_best.pt", 14, ranks=(1,), saves="out",
                     resume_args=["out/model_best.pt"] * is_named)
    if is_named:
        assert "accept: [not_resumed]" in world.failed()
        return
    world.completed("checkpoint.keep=1")
    assert "kept from pruning" in world.notices("restarted")[-1]
    assert (world.dir / "ckpt/a/step-00000010").is_dir()


@pytest.mark.full
def test_an_unread_save_that_is_no_reason_to_stop_is_kept(workspace, forked):
    world = world_of(workspace, SAVES, "out/last.npy", 14, ranks=(1,), saves="out", resume_args=[])
    world.completed("checkpoint.keep=1")
    assert "opened neither last.npy" in world.notices("restarted")[-1]
    assert (world.dir / "ckpt/a/step-00000010").is_dir()


def test_a_save_that_is_loaded_but_not_restored_is_kept(workspace, forked):
    world = world_of(workspace, SAVES.replace("weight.data, done =", "_ ="), "out/last.pt", 14,
                     ranks=(1,), saves="out", resume_args=["--resume"])
    world.completed("checkpoint.keep=1")
    assert "same weights as at the beginning" in world.notices("restarted")[-1]
    assert (world.dir / "ckpt/a/step-00000010").is_dir()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.complex64])
def test_the_checksum_of_the_first_weights_prints_no_warning(dtype):
    weight = torch.ones(3, dtype=dtype, requires_grad=True)
    assert attach._weights_checksum(torch.optim.SGD([weight], 0.01))


def test_restarts_do_not_pile_up_kept_copies(tmp_path):
    for step in range(1, 8):
        (folder := tmp_path / f"step-{step:08}").mkdir()
        if step == 3:
            (folder / "kept").touch()       # by the user
        Directory(tmp_path, 1).keep_unused(step)
    assert sorted(int(mark.parent.name[5:]) for mark in tmp_path.glob("*/kept")) == [1, 3, 6, 7]
    Directory(tmp_path, 1).keep_unused(2)       # as after `--from 2`
    assert (tmp_path / "step-00000002/kept").exists()


@pytest.mark.full
def test_a_save_outside_the_folder_is_not_overwritten_either(workspace, forked):
    world = world_of(workspace, SAVES, "last.pt", 14, ranks=(1,), saves="out", resume_args=[])
    assert "last.pt, but trains from the beginning" in world.failed()
    assert torch.load(world.site("a") / "last.pt")["step"] == 10


def test_a_death_before_the_first_save_is_no_reason_to_stop(workspace, forked):
    world = world_of(workspace, SAVES, "out/last.pt", 7, ranks=(1,), saves="out", resume_args=[])
    world.completed()
    assert world.output("a").count("STEP 1\n") == 2 and not world.notices("not_resumed")


@pytest.mark.full
def test_joined_sites_hear_that_a_resume_accepts_a_kind(workspace):
    world = world_of(workspace, SAVES, "out/last.pt", 14, ranks=(1,), saves="out", resume_args=[],
                     hub=True)
    for words, code, status in ((), 3, "failed"), (("--resume", "accept=[not_resumed]"), 0,
                                                    "completed"):
        run, site = world.start(*words), world.join("a", f"worker.folder={world.site('a')}")
        world.ends(run, code, status)
        assert site.wait(world.patience_s) == code


@pytest.mark.full
def test_sites_with_other_rates_do_not_complete(workspace, forked):
    world = world_of(workspace, SAVES.replace(
        "0.01", "0.01 * (1 + dist.get_rank())").replace(
        'print("STEP"', 'import time; time.sleep(0.3); print("STEP"'), "out/last.pt", 0,
        saves="out", resume_args=[])
    assert "accept: [optimizers_differ]" in world.failed()


def test_ranks_without_a_process_group_stop_at_their_first_step(workspace, forked):
    world = world_of(workspace, "\n".join(
        line for line in SAVES.replace("dist.get_rank()", "0").splitlines() if "dist." not in line),
        "out/last.pt", 0, saves="out", resume_args=[])
    assert "accept: [separate_models]" in world.failed()
    assert "STEP" not in world.output("a")


@pytest.mark.full
@pytest.mark.parametrize(("rank", "stops"), [("int(os.environ['LOCAL_RANK'])", True),
                                             ("each", False)], ids=["local rank", "all ranks"])
def test_a_sampler_for_the_local_rank(workspace, forked, rank, stops):
    world = world_of(workspace, SAVES.replace("os.makedirs(", f"""
[torch.utils.data.DistributedSampler(range(8), 2, {rank}) for each in range(2)]
os.makedirs("""), "out/last.pt", 0, saves="out", resume_args=[])
    if stops:
        assert "accept: [local_rank_in_sampler]" in world.failed()
    else:
        world.completed()
        assert not world.notices("local_rank_in_sampler")


@pytest.mark.parametrize(("kind", "hint"), [("not_resume", "did you mean 'not_resumed'"),
                                            ("restarted", "no kind of notice that stops")])
def test_accept_takes_only_kinds_that_stop(workspace, kind, hint):
    world = world_of(workspace, "", accept=[kind])
    result = subprocess.run([harness.PROGRAM, "validate", world.spec], capture_output=True,
                            text=True, check=False)
    assert result.returncode == 2 and hint in result.stderr + result.stdout
