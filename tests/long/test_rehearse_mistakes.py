"""Each kind of mistake that `viaduct rehearse` finds. A case starts PyTorch three or four times."""
import signal
import subprocess

import harness
import pytest
from loop import own_runs
from loop.rehearsals import SCRIPT, hints, rehearse, verdict


@pytest.mark.parametrize(("word", "after", "step", "kind", "name", "hint"), [
    ("hidden", "kill", 6, "loss", "loss", "hidden"),
    ("noise", "kill", 6, "input", "argument[0]", "noise"),
    ("augment", "kill", 6, "batch", "batch[0]", None),
    ("scaler", "kill", 5, "unnamed", "scaler (GradScaler)", None),
    ("average", "kill", 5, "unnamed", "average (Sequential)", None),
    ("epochs", "resume", 11, "rate", "weight_decay of AdamW 1, group 1", "epochs_done")])
def test_the_first_difference_is_near_the_cause(workspace, word, after, step, kind, name, hint):
    said = verdict(workspace, word, "differs")
    found = said["difference"]
    assert (said["after"], found["step"], found["kind"], found["name"]) == (after, step, kind, name)
    assert hint is None or hint in hints(said)


def test_reading_ahead_is_no_mistake(workspace):
    verdict(workspace, "prefetch", "same")


def test_a_seed_from_the_clock_is_not_blamed_on_the_restart(workspace):
    assert verdict(workspace, "clock", "unrepeatable")["difference"]["step"] == 0


def test_a_script_that_fails_only_after_a_restart(workspace):
    assert "NameError: name 'first'" in verdict(workspace, "unset", "differs")["error"]


def test_a_script_that_fails_by_itself(workspace):
    result = rehearse(workspace, "raise")
    assert result.returncode == 3
    assert "fails even undisturbed: " in result.stderr
    assert "the disk is on fire" in result.stderr


def test_a_script_that_needs_its_mesh_gets_it_and_break_ends_the_rehearsal(workspace):
    said = verdict(workspace, "mesh break", "same", ranks=[3])
    assert (said["sites"][0]["ranks"], said["steps"]) == (3, 8)
    assert "end of an epoch" in said["notes"][0]


@pytest.mark.parametrize(("word", "wanted", "growth"), [("", "same", 0), ("", "same", 2),
                                                        ("counter", "differs", 0)])
def test_local_steps(workspace, word, wanted, growth):
    verdict(workspace, word, wanted, ranks=(1, 1),
            sync={"between": {"mode": "local", "every": 50, "growth": growth}})


def test_ctrl_c_leaves_nothing_behind(workspace, program):
    spec, above = own_runs.write_spec(workspace, SCRIPT, workspace), workspace / "tmp"
    above.mkdir()
    with subprocess.Popen([program, "rehearse", spec, "--steps", "400"],
                          env=harness.environment(TMPDIR=str(above))) as process:
        harness.wait_for(lambda: list(above.glob("*/undisturbed/a-0.0")), own_runs.TIMEOUT_S)
        run = next(above.glob("*/undisturbed/run"))
        process.send_signal(signal.SIGINT)
    assert process.returncode == 128 + signal.SIGINT
    assert (list(above.glob("viaduct-rehearse-*")), harness.processes(run)) == ([], [])
    assert not (workspace / "model.pt").exists()
