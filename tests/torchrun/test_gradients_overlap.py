"""`overlap` and `outer: auto` of unchanged programs, against a reference in one process."""
from unittest import mock

import harness
import pytest
import safetensors.torch
import torch
from loop import forks
from torchrun.test_gradients import world_of
from torchrun.test_stops_frameworks import KINDS, MODULES, Training, samples, weights

from viaduct.torchrun.gradients import peers

OVERLAP = {"mode": "local", "every": 10, "growth": 0, "overlap": 4, "outer": "auto"}
pytestmark = pytest.mark.usefixtures("forked")


def test_saves_evaluations_and_unequal_paces(workspace):
    world = world_of(workspace, "overlap.py", workspace, between=OVERLAP, ranks=(2, 1))
    world.completed()
    assert not world.notices(), "\n".join(world.notices())


def test_a_save_has_all_steps_of_sites_that_ended_around_a_departure(workspace):
    world_of(workspace, "overlap_ends.py", "12", "8", "13", between=OVERLAP,
             ranks=(1, 1, 1)).completed()


def test_a_long_backward_pass_is_not_taken_for_a_skipped_step(monkeypatch):
    def expire(*_):
        site.further_sums += buckets.pop(0)
        return False
    site, buckets = peers.Peers(None, "", mock.Mock(sites={}, leads=False), dict), [2, 1, 0]
    monkeypatch.setattr(peers.Limit, "wait", expire)
    site.advance(peers.Position(5))
    site._reach(peers.Position(5, 1))
    assert not buckets


def test_a_site_keeps_its_buffers_if_the_first_has_ended_in_the_overlap(workspace):
    world_of(workspace, "overlap_buffers.py", between=OVERLAP, ranks=(1, 1)).completed()


def test_a_save_at_the_end_of_a_round_gets_the_mean_without_outer_auto(workspace):
    between = {key: value for key, value in OVERLAP.items() if key != "outer"}
    world_of(workspace, "overlap_ends.py", "10", "10", between=between, ranks=(1, 1)).completed()


@pytest.mark.parametrize(("kind", "ranks"), [
    ("fsdp", (2, 2)), pytest.param("ddp", (1, 2, 1), marks=pytest.mark.full)])
def test_a_kill_in_an_overlap_goes_back_to_a_save_in_one(workspace, kind, ranks):
    world = world_of(workspace, "overlap_resumes.py", kind, workspace / "die", between=OVERLAP,
                     ranks=ranks, saves="out", resume_args=["--resume"])
    run = world.start()
    world.wait_for(lambda: run.poll() is not None or harness.events(world.dir, "checkpoint"))
    (workspace / "die").touch()
    assert world.ends(run)["steps"] == 44
    assert "resumed" in world.output("a") and "resumed" in world.output("b")
    assert {each["kind"] for each in harness.events(world.dir, "notice")} == {"restarted"}


@pytest.mark.full
@KINDS
def test_a_save_on_request_has_the_change_under_way(workspace, kind):
    """Before the first merge, that save must equal one from the middle of a longer round."""
    saved = []
    with forks.python(MODULES[kind]) as python:
        for every in 50, 4:
            world = Training(workspace / str(every), kind, [5], forking=python,
                             sync={"between": {**OVERLAP, "every": every, "overlap": 3}})
            run = world.start()
            world.at(5)
            run.terminate()
            assert world.ends(run, 143, "stopped")["steps"] == 6
            out = world.site("a") / "out"
            saved.append(torch.load(next(out.glob("*.ckpt")), weights_only=False)["state_dict"]
                         if kind == "lightning" else
                         safetensors.torch.load_file(out / "checkpoint-6/model.safetensors"))
        assert world.completed("--resume")["steps"] == 16
    torch.testing.assert_close(*saved, atol=1e-6, rtol=0)
    assert [*map(len, samples(world.output("a") + world.output("b")).values())] == [4] * 16
    assert weights(world.output("a")) == weights(world.output("b"))
