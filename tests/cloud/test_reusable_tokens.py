"""`token: reusable`: who gets the site's one valid key."""
import os
import select
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import harness
from access_runs import Run, ends_as_revoked, has_expired, spawn


def waits(process: subprocess.Popen) -> subprocess.Popen:
    assert "has another machine; this machine waits" in process.stderr.readline()
    return process


def code_of(process: subprocess.Popen) -> int:
    process.communicate(timeout=harness.TIMEOUT_S)
    return process.returncode


def test_one_machine_at_a_time_until_the_revocation(workspace: Path) -> None:
    run = Run(workspace, edge={"token": "reusable"}, VIADUCT_CERTIFICATE_SECONDS="6")
    first = run.join("edge", "first")
    keys = run.keys("edge")
    second = waits(run.start_join("edge", "second"))
    assert not (workspace / "second/spec.yaml").exists()
    (pid, _), = harness.processes(run.dir, "coordinator")
    os.kill(pid, signal.SIGKILL)
    run.wait_for(lambda: len(run.events("site works")) == 2)
    # A renewal shows that the agent is back too. Before that, only the lease would show its end.
    renewed = workspace / "first/state/tls/agent-edge.pem"
    before = renewed.read_bytes()
    run.wait_for(lambda: renewed.read_bytes() != before)
    assert run.keys("edge") == keys

    first.terminate()
    assert code_of(first) == 0
    run.wait_for(lambda: len(run.events("site works")) == 3)
    (key,) = run.keys("edge")
    assert key not in keys
    refused = harness.viaduct("join", "--dir", workspace / "first")
    assert refused.returncode == 5 and "has replaced this one" in refused.stderr
    assert "reusable token" in harness.viaduct("revoke", run.dir, "--key", keys[0]).stderr
    certificate = workspace / "second/state/tls/agent-edge.pem"
    earlier = shutil.copy(certificate, workspace)
    run.wait_for(lambda: has_expired(earlier) and not has_expired(certificate))
    audit = " ".join(harness.viaduct("audit", run.dir).stdout.split())
    assert f"revocation of key {keys[0]} of site edge still holds" in audit
    assert "token for edge is reusable" in audit and "token for other is unused" in audit

    first = waits(run.start_join("edge", "first"))
    run.call("revoke", "--key", key)
    for process in first, second, run.start_join("edge", "third"):
        ends_as_revoked(process)
    status = harness.viaduct("status", workspace / "second").stdout
    assert "revoked" in status and "rejoin" not in status, status
    first = run.join("edge", "first")
    run.call("stop")
    assert code_of(first) == 0


def test_copies_of_a_folder_never_work_as_one_site(workspace: Path) -> None:
    run = Run(workspace, edge={"token": "reusable"}, VIADUCT_LEASE_MS="10000")
    first = run.join("edge", "first")
    first.terminate()
    code_of(first)
    shutil.copytree(workspace / "first", workspace / "image", symlinks=True)
    refused = harness.viaduct("join", "--dir", workspace / "image")
    assert refused.returncode == 6 and "is a copy of" in refused.stderr, refused.stderr
    (workspace / "image/state/home").unlink()       # another machine does not see the original
    first = run.join("edge", "first", new_token=False)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        def clone(*words: str | Path) -> subprocess.Popen:
            return subprocess.Popen([harness.PROGRAM, "join", "--dir", workspace / "image", *words],
                                    stderr=subprocess.PIPE, text=True,
                                    env=harness.environment(VIADUCT_SHM_DIR=memory))

        def is_refused(process: subprocess.Popen, text: str) -> None:
            _, said = process.communicate(timeout=harness.TIMEOUT_S)
            assert process.returncode == 5 and f"a copy of this folder {text}" in said, said

        if harness.FULL:        # a stall of the first machine would let it in
            is_refused(clone(), "works as site edge")
        with run.paused("first"):
            second = clone("--token", workspace / "edge.token")
            # The event "site works" may come from the last gradient of the paused machine.
            assert any("has joined as site edge" in line for line in second.stderr)
            (coordinator, _), = harness.processes(run.dir, "coordinator")
            os.kill(coordinator, signal.SIGKILL)
        is_refused(first, "has replaced this one")
        assert second.poll() is None
        second.terminate()
        assert code_of(second) == 0
    run.call("stop")


def test_nodes_are_replaced_together(workspace: Path) -> None:
    run = Run(workspace, edge={"token": "reusable", "nodes": 2, "ranks": 2})
    token = run.token("edge")

    def start(folder: str) -> list[subprocess.Popen]:
        return [spawn("join", "--token", token, "--dir", workspace / folder, "--node", node)
                for node in (0, 1)]

    old = start("old")
    run.wait_for(lambda: run.events("site works"))
    new = start("new")
    waits(new[0])
    run.call("drain", "--site", "edge")
    assert [*map(code_of, old)] == [0, 0]
    run.wait_for(lambda: len(run.events("site works")) == 2)
    run.call("stop")
    assert [*map(code_of, new)] == [0, 0]


def test_a_token_keeps_its_kind_and_a_folder_keeps_its_overrides(workspace: Path) -> None:
    run = Run(workspace)
    run.token("edge")
    run.call("stop")
    code_of(run.process)
    run.start("--resume", "sites.1.token=reusable")
    assert code_of(run.start_join("edge")) == 5

    machine, spec = run.join("edge"), workspace / "edge/spec.yaml"
    machine.terminate()
    code_of(machine)
    images = next(word for word in spec.read_text().split('"') if word.startswith("/"))
    (workspace / "moved").symlink_to(images)
    spec.write_text(spec.read_text().replace(images, str(workspace / "moved")))
    machine = run.join("edge", new_token=False)
    assert "moved" in spec.read_text()

    run.call("token", "--site", "edge")     # ends the copies, but not the machine
    assert code_of(run.start_join("edge", "late")) == 5
    machine.terminate()
    code_of(machine)
    machine = run.join("edge", new_token=False)
    run.call("stop")
    assert code_of(machine) == 0
    code_of(run.process)
    _, said = run.start_join("edge", "lost").communicate(timeout=harness.TIMEOUT_S)
    assert "no coordinator answers" in said and "after a takeover" in " ".join(said.split())
    managed = spawn("join", "--managed", "--token", workspace / "edge.token",
                    "--dir", workspace / "lost")
    assert select.select([managed.stderr], [], [], harness.TIMEOUT_S)[0]
    assert "this machine waits (after a takeover" in managed.stderr.readline()
    managed.terminate()
    code_of(managed)
    refused = harness.viaduct("plan", run.spec, "sites.0.token=reusable")
    assert refused.returncode == 2 and "have a token" in refused.stderr
