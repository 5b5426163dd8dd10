"""`viaduct rehearse`. More mistakes are in tests/long/test_rehearse_mistakes.py."""
import socket

import harness
import pytest
from loop.rehearsals import hints, rehearse, verdict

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
