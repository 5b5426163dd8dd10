"""Deadlines that take a minute or two to reach. These runs mostly sleep."""
import os
import shutil
import signal
import time

import harness
import pytest
import trainer_runs as runs


def paused_run(workspace, roles, seconds, *args):
    """Suspends the processes of these roles, and returns the finished run."""
    run = workspace / "run"
    spec = harness.tiny_spec(workspace, images=512, evaluate=128, export=None)
    process = harness.start(spec, run, *args, failpoint=harness.paced(lane_ms=20))
    harness.wait_for(lambda: harness.step_of(run) >= 3)
    pids = [pid for role in roles for pid, _ in harness.processes(run, role)]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    wrong = harness.complete(run, runs.finish(process))
    assert not wrong, wrong
    return harness.report(run)


def test_a_run_that_was_suspended_goes_on(workspace):
    assert paused_run(workspace, [None], 70)["restarts"] == []


@pytest.mark.parametrize("role", ["ps", "worker", "agent", "coordinator"])
def test_the_key_for_silence_covers_each_process(workspace, role):
    assert paused_run(workspace, [role], 70, "coordinator.silence_seconds=200")["restarts"] == []


def test_a_rank_may_join_late(workspace):
    spec = runs.write_spec(workspace, before='[ "$VIADUCT_RANK" = 0 ] || sleep 45', ranks=2)
    assert runs.completed(spec)["restarts"] == []


def test_a_trainer_may_block_before_its_first_step(workspace):
    assert runs.completed(runs.write_spec(workspace, "dawdles", ranks=2))["restarts"] == []


def test_a_slow_interpreter_is_no_mistake(workspace):
    python = workspace / "python3"
    python.write_text(f'#!/bin/sh\nsleep 25\nexec {shutil.which("python3")} "$@"\n')
    python.chmod(0o755)
    script = workspace / "train.py"
    script.write_text("import torch, viaduct\n"
                      "viaduct.join(torch.nn.Linear(1, 1), state={}).leave()\n")
    spec, path = runs.write_spec(workspace), f"{workspace}:{os.environ['PATH']}"
    own = f"worker.program={script}", "parallel=script", "train=null"
    assert harness.viaduct("validate", spec, *own, "export={to: [onnx]}",
                           env=harness.environment(PATH=path)).returncode == 0
    assert runs.completed(spec, *own, PATH=path)["restarts"] == []


def test_plan_names_its_key(workspace):
    script = workspace / "train.py"
    script.write_text("import time\nprint('loading', flush=True)\ntime.sleep(1000)\n")
    result = harness.viaduct("plan", runs.write_spec(workspace), f"worker.program={script}",
                             "parallel=script", "train=null",
                             "coordinator.start_seconds=30", timeout=runs.TIMEOUT_S)
    assert "raise coordinator.start_seconds" in " ".join((result.stdout + result.stderr).split())


def test_a_slow_start_names_its_key(workspace):
    spec = runs.write_spec(workspace, before="mkdir first && exec sleep 1000")
    result = runs.run(spec, "coordinator.start_seconds=30")
    assert result.returncode == 0 and "raise coordinator.start_seconds" in result.stderr
