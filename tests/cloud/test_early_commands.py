"""Commands for a run whose coordinator has not told its address yet."""
from pathlib import Path

import harness
from access_runs import Run, spawn


def test_commands_wait_for_the_coordinator_or_say_what_to_do(workspace: Path) -> None:
    run = Run(workspace)
    edge = run.join("edge")
    address = run.dir / "state/coordinator.addr"
    hidden = address.rename(workspace / "hidden")
    top = spawn("top", run.dir)
    early = harness.viaduct("drain", run.dir, "--site", "edge")
    assert early.returncode == 75 and "may be starting" in " ".join(early.stderr.split())
    assert "waiting for the coordinator" in top.stdout.readline()

    for words in (("token", "--site", "other"), ("revoke", "--site", "other"), ("access",),
                  ("grant", "--user", "ada", "--role", "viewer")):
        run.call(*words)
    drain = spawn("drain", run.dir, "--site", "edge")
    run.call("top", "--once")
    hidden.rename(address)
    assert "step" in top.stdout.readline()
    for process in drain, edge:
        assert process.wait(harness.TIMEOUT_S) == 0, process.stderr.read()

    (workspace / "edge/state/coordinator.addr").unlink()
    refused = harness.viaduct("join", "--dir", workspace / "edge")
    assert refused.returncode == 75 and "--token" in refused.stderr
    run.join("edge", new_token=False)
    run.call("stop")
    top.communicate(timeout=harness.TIMEOUT_S)
    assert top.returncode == 0
