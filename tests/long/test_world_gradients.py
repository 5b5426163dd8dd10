"""Codecs and local steps of `parallel: torchrun`: compiled, larger, refused and restarted."""
import harness
import pytest
from torchrun import test_gradients as quick
from torchrun.test_gradients import LOCAL, line_of, world_of


def test_codec_compiled_at_unequal_sites(workspace):
    quick.test_codec(workspace, ["compile"], (2, 1))


def test_local_steps_compiled(workspace):
    quick.test_local_steps(workspace, ["compile"])


def test_fsdp_with_two_shards_at_each_site(workspace):
    quick.test_fsdp(workspace, (2, 2))


def test_a_restart_has_the_outer_momentum_of_its_save(workspace):
    world = world_of(workspace, "resumes.py", workspace / "die", between=LOCAL, saves="out",
                     resume_args=["--resume"])
    run = world.start()
    world.wait_for(lambda: run.poll() is not None or harness.events(world.dir, "checkpoint"))
    (workspace / "die").touch()
    world.ends(run)
    assert "resumed" in world.output("a") and "resumed" in world.output("b")


def test_the_neighbour_of_a_lone_save_waits_beyond_its_timeout(workspace):
    world_of(workspace, "lone_save.py", between={**LOCAL, "every": 20}, ranks=(2, 1)).completed()


def test_so_does_a_neighbour_in_a_group_inside_the_site(workspace):
    world = world_of(workspace, "lone_save_inside.py", between={**LOCAL, "every": 6}, ranks=(2, 1))
    assert not world.completed()["restarts"]


def test_trainers(workspace, frameworks):
    world = world_of(workspace, "trainers.py", between=LOCAL, saves="out", resume_args=[])
    world.completed()
    (tokens,) = world.notices("local-steps/tokens")
    assert world.notices() == [tokens]


def test_the_notice_about_shards_waits_for_no_step(workspace):
    world = world_of(workspace, "slow_step.py", workspace / "told")
    run = world.start()
    (notice,) = world.wait_for(world.notices)
    (workspace / "told").touch()
    world.ends(run)
    assert "416 B have crossed the link before the second step has ended" in notice


@pytest.mark.parametrize("way", ["ddp", "tensor wide"])
def test_a_cheap_layout_gets_no_notice(workspace, way):
    world = world_of(workspace, "plain.py", *way.split())
    world.completed()
    assert world.notices() == []


@pytest.mark.parametrize(("way", "words"), [
    ("tensor", "tensor parallelism shards across sites"),
    ("scatter", f"the program (reduce_scatter at {line_of('plain.py', 'reduce_scatter')}) shards")])
def test_other_ways_to_shard_are_told(workspace, way, words):
    world = world_of(workspace, "plain.py", way)
    world.completed()
    (notice,) = world.notices()
    assert words in notice


@pytest.mark.parametrize(("way", "words"), [
    ("zero", "ZeroRedundancyOptimizer divides"), ("join", "under DDP's join()")])
def test_refused_with_local_steps(workspace, way, words):
    assert words in world_of(workspace, "plain.py", "ddp", way, between=LOCAL).failed()


def test_own_sums_of_gradients_are_refused_at_the_first_step(workspace):
    world = world_of(workspace, "plain.py", "own", between={"codec": "int4"})
    where = line_of("plain.py", "dist.all_reduce")
    assert f"bypass DDP and FSDP2 (all_reduce at {where})" in world.failed()
    assert "stepped" not in world.output("a")
