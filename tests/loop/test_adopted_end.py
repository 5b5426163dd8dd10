"""How the end of a script is told after a restart of its agent."""
import contextlib
import os
import signal
import time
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
batches = iter(run.loader(torch.ones(2 * int(sys.argv[3]) + 2, 1), batch_size=2))
try:
    for step in run.steps(int(sys.argv[3])):
        if step == 1:
            hold("step")
        model(next(batches)).sum().backward()
        run.average()
    run.leave()
except SystemExit:
    pass
hold("end")
os._exit(int(sys.argv[2]))
"""


class Held(Job):
    def __init__(self, folder, code, holds, steps=3, sites=({"name": "home"},), **top):
        (folder / "train.py").write_text(SCRIPT)
        super().__init__(folder, sites, holds, **top, worker={
            "program": str(folder / "train.py"),
            "args": [str(folder / "gates"), str(code), str(steps)]})
        self.process = self.run()

    def script_at(self, name):
        self.wait_for((self.gates / f"at-{name}").is_symlink)
        return os.readlink(self.gates / f"at-{name}")

    def agent(self):
        return harness.processes(self.dir, "agent")[0][0]

    def logged(self, words):
        return any(words in log.read_text() for log in self.dir.glob("log/agent-*.jsonl"))

    def let_script_end(self):
        status = Path("/proc", self.script_at("end"), "status")
        self.release("end")
        with contextlib.suppress(OSError):
            self.wait_for(lambda: "zombie" in status.read_text())

    def await_farewell(self):
        self.script_at("end")
        self.wait_for(lambda: "the run is ending" in self.output.read_text())

    def check_end(self, error):
        self.ends(self.process, 3 if error else 0)
        report = harness.report(self.dir)
        assert report["status"] == "completed" and "signal -1" not in self.output.read_text()
        assert error in report["error"] if error else not report.get("error")


@contextlib.contextmanager
def suspended(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize(("code", "is_agent_slow"), [(7, False), (0, True)])
def test_an_adopted_script_ends_after_its_loop(workspace, code, is_agent_slow):
    job = Held(workspace, code, ("step", "end"))
    job.script_at("step")
    os.kill(job.agent(), signal.SIGKILL)
    job.wait_for(lambda: job.logged("adopted worker"))
    job.release("step")
    job.script_at("end")
    # The agent and `viaduct run` race for the exit code.
    with suspended(job.agent() if is_agent_slow else job.process.pid):
        job.let_script_end()
        if is_agent_slow:
            time.sleep(1)   # `viaduct run` gets several chances to reap the script
        else:
            job.wait_for(lambda: job.logged(") ended: "))
    job.check_end(code and "ended with code 7")


@pytest.mark.parametrize("code", [0, 7])
def test_a_script_outlives_its_last_agent(workspace, code):
    job = Held(workspace, code, ("end",))
    job.await_farewell()
    agent = job.agent()
    os.kill(agent, signal.SIGKILL)
    job.wait_for(lambda: not Path(f"/proc/{agent}").exists())
    job.release("end")
    job.check_end(code and "ended with code 7")


def test_a_lost_exit_code_is_no_success(workspace):
    job = Held(workspace, 0, ("end",))
    job.await_farewell()
    record = job.dir / "state/agent-home.children"
    with suspended(job.process.pid):    # the record now names a process of another host
        os.kill(job.agent(), signal.SIGKILL)
        record.write_text(record.read_text().replace(f" {job.script_at('end')} ", " 99999999 "))
    job.check_end("its exit code was lost")
    job.ends(job.run("--resume"))
    assert "this run is complete" in job.output.read_text()


@pytest.mark.parametrize("code", [0, 7])
def test_a_stopped_script_outlives_its_last_agent(workspace, code):
    job = Held(workspace, code, ("end",), steps=100_000)
    job.script_at("step")
    stop = job.start("stop", job.dir)
    job.await_farewell()
    agent = job.agent()
    os.kill(agent, signal.SIGKILL)
    job.wait_for(lambda: not Path(f"/proc/{agent}").exists())
    job.release("end")
    job.ends(job.process, 3 if code else 0)
    stop.wait()
    assert harness.report(job.dir)["status"] == "stopped"


@pytest.mark.parametrize("code", [0, 7])
def test_an_agent_dies_while_its_machine_leaves(workspace, code):
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    job = Held(workspace, code, ("end",), coordinator={"listen": address, "address": address},
               sites=[{"name": "hub", "ranks": 0}, {"name": "edge", "via": "join"}])
    job.wait_for(job.takes_joins)
    joined = job.start("join", *job.way_in())
    job.ends(job.process)
    agent = harness.processes(workspace / "edge", "agent")[0][0]
    os.kill(agent, signal.SIGSTOP)
    job.let_script_end()
    joined.terminate()
    job.wait_for(lambda: "leaving the run" in job.output.read_text())
    os.kill(agent, signal.SIGKILL)
    job.ends(joined, 3 if code else 0)
