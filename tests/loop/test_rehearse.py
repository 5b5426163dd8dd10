"""`viaduct rehearse`. More mistakes are in tests/long/test_rehearse_mistakes.py."""
import socket
import sys

import harness
import pytest
from loop import own_runs
from loop.rehearsals import hints, rehearse, verdict

from viaduct.loop.rehearsal.traces import Calm, course_of

# test_scratch.py rehearses with real interpreters.
pytestmark = pytest.mark.usefixtures("forked")


def test_a_right_script_is_the_same_whatever_its_spec_would_start(workspace):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        said = verdict(
            workspace, "short", "same", "--steps", 100,
            sites=[{"name": "a", "via": "slurm", "ranks": 1, "time": "2d"},
                   {"name": "b", "via": "join"}, {"name": "c", "via": "join", "ranks": 64}],
            coordinator={"listen": address, "address": address}, checkpoint={"ram_every": 50},
            export={"registry": str(workspace / "models")})
    assert (said["steps"], said["kill_step"], said["stop_step"]) == (16, 6, 10)
    assert [(site["name"], site["ranks"]) for site in said["sites"]] == [("a", 1), ("b", 1)]
    assert (hints(said), said["notes"]) == (["it"], [])
    assert said["torchrun"] == {"verdict": "same", "steps": 16, "ranks": 2}
    assert not (workspace / "models").exists()


def test_a_counter_that_is_not_named_is_found(workspace):
    result = rehearse(workspace, "counter", checkpoint={"ram_every": 50})
    assert result.returncode == 1, result.stderr
    assert result.stdout.splitlines()[:3] == [
        "differs: in step 6, lr of AdamW 1, group 1, at rank a/0",
        f"  undisturbed: {0.02 / 6}", "  after a kill in step 6: 0.02"]
    assert "  it is 0 instead of 5\n" in result.stdout
    assert "run.step" in result.stdout


@pytest.mark.parametrize(("words", "count"), [("limit", "6"), ("limit break", "3")])
def test_a_counter_that_acts_only_after_the_rehearsal_is_found(workspace, words, count):
    found = verdict(workspace, words, "differs")["difference"]
    assert [found[key] for key in ("kind", "name", "undisturbed", "found")] == [
        "carried", "it", count, "1"]


@pytest.mark.parametrize(("args", "top", "words"), [
    ((), {"parallel": None}, "Python program needs"), (("--steps", 2), {}, "at least 3"),
    ((), {"parallel": "torchrun"}, "Set `parallel: script` in the spec")])
def test_what_cannot_be_rehearsed_is_refused(workspace, args, top, words):
    result = rehearse(workspace, "", *args, **top)
    assert (result.returncode, words in result.stderr) == (2, True), result.stderr


def test_a_built_in_model_is_refused(workspace):
    result = harness.viaduct("rehearse", harness.tiny_spec(workspace))
    assert (result.returncode, "built-in model" in result.stderr) == (2, True), result.stderr


def test_a_named_interpreter_needs_no_python3_on_the_path(workspace):
    spec = own_runs.write_spec(workspace, sys.executable, "-c", "raise KeyError('mine')", ranks=[1])
    result = harness.viaduct("rehearse", spec, "--in-place", f"worker.env={{PATH: {workspace}}}",
                             env=harness.environment(TMPDIR=str(workspace)))
    assert result.returncode == 3 and "fails even undisturbed: " in result.stderr, result.stderr
    assert "  Traceback" in result.stderr and "KeyError: 'mine'" in result.stderr


def lines(steps, epoch_steps=0, **changed):
    """A rank's trace. changed: for some kinds, the step from which on they have another value."""
    return [{"step": step, "kind": kind, "count": 1, "boundary": kind != "loss",
             "epoch": step // epoch_steps if epoch_steps else None,
             "values": {"x": str(step >= changed.get(kind, 99))}}
            for step in steps for kind in ("variable", "named", "carried", "loss")]


@pytest.mark.parametrize(("epoch_steps", "wanted"), [
    (0, (5, 10, False)), (5, (6, 11, False)), (13, (5, 14, False)), (15, (5, 10, True))])
def test_restarts_avoid_the_top_of_an_epoch_and_follow_its_end(epoch_steps, wanted):
    assert course_of({"a/0": lines(range(17), epoch_steps)}) == (16, *wanted)


def test_the_first_effect_counts_and_noise_does_not():
    calm = Calm({"a/0": lines(range(6)), "b/0": lines(range(6))})

    def first(a, b):
        found = calm.difference({"a/0": lines(range(2, 6), **a), "b/0": lines(range(2, 6), **b)})
        return found and (found["rank"], found["kind"], found["step"])

    assert first({"variable": 2}, {}) is None
    assert first({"loss": 3}, {"named": 3}) == ("b/0", "named", 3)
    assert first({"carried": 2}, {"loss": 4}) == ("b/0", "loss", 5)
    calm.learn_noise({"a/0": lines(range(6), named=0, loss=0)})
    assert first({"loss": 3}, {"named": 3}) == ("a/0", "loss", 4)
