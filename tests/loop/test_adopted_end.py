"""How the end of a script is told after a restart of its agent."""
import os
import signal
from pathlib import Path

import harness
import pytest
from test_own_launchers import Job

SCRIPT = """
import os, pathlib, sys, time, torch, viaduct
def hold(name):
    gates = pathlib.Path(sys.argv[1])
    (gates / f"at-{name}").symlink_to(str(os.getpid()))
    while (gates / f"hold-{name}").exists():
        time.sleep(0.05)
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
batches = iter(run.loader(torch.ones(8, 1), batch_size=2))
for step in run.steps(3):
    if step == 1:
        hold("step")
    model(next(batches)).sum().backward()
    run.average()
run.leave()
hold("end")
os._exit(int(sys.argv[2]))
"""


@pytest.mark.parametrize(("code", "reaped"), [(0, False), (7, False), (0, True)])
def test_an_adopted_script_ends_after_its_loop(workspace, code, reaped):
    (workspace / "train.py").write_text(SCRIPT)
    job = Job(workspace, [{"name": "home"}], ("step", "end"), worker={
        "program": str(workspace / "train.py"), "args": [str(workspace / "gates"), str(code)]})

    def logged(words):
        return any(words in log.read_text() for log in job.dir.glob("log/agent-*.jsonl"))

    run = job.run()
    job.wait_for((job.gates / "at-step").is_symlink)
    pid = os.readlink(job.gates / "at-step")
    os.kill(harness.processes(job.dir, "agent")[0][0], signal.SIGKILL)
    job.wait_for(lambda: logged("adopted worker"))
    job.release("step")
    job.wait_for((job.gates / "at-end").is_symlink)
    # The agent and `viaduct run` race for the exit code.
    loser = harness.processes(job.dir, "agent")[0][0] if reaped else run.pid
    os.kill(loser, signal.SIGSTOP)
    try:
        job.release("end")
        job.wait_for(lambda: not Path("/proc", pid).exists() if reaped else logged(") ended: "))
    finally:
        os.kill(loser, signal.SIGCONT)
    assert bool(run.wait(harness.TIMEOUT_S)) == bool(code), job.story()
    said = job.output.read_text()
    assert harness.report(job.dir)["status"] == "completed" and "signal -1" not in said
    assert ("ended with code 7" in said, "is unknown" in said) == (bool(code), reaped), said
