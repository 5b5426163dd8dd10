"""Checkpoints are where the spec says, also at a joined site that is slow or silent."""
import json
import os
import signal
import subprocess
import time

import harness

SLOW_DISK = "ps-snapshot:slow:6000"     # the coordinator waits 5 s for a second site's parts
TRAIN = {"steps": 100_000, "batch": 32, "lanes": 4, "seed": 7, "deterministic": True,
         "optimizer": {"name": "sgd", "lr": 0.05}}


def folders(directory, site):
    """{step: whether it has a manifest}"""
    return {int(f.name[5:]): (f / "manifest.json").exists()
            for f in (directory / "ckpt" / site).glob("step-*")}


def published(directory, site):
    return [e["step"] for e in harness.events(directory, "published") if site in e["who"]]


def joined_run(workspace, *args):
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    job = harness.tiny_spec(
        workspace, images=512, evaluate=128, train=TRAIN, export=None,
        checkpoint={"every": "40 steps", "keep": 1},
        coordinator={"listen": address, "address": address},
        sites=[{"name": "home", "via": "local", "ranks": 1, "ps_shards": 1},
               {"name": "edge", "via": "join", "ranks": 1, "ps_shards": 1}])
    run = harness.start(job, workspace / "run", *args, failpoint=harness.paced(lane_ms=25))
    harness.wait_for(lambda: harness.step_of(workspace / "run") > 0)
    return run, address


def join(workspace, address, failpoint=None):
    return subprocess.Popen(
        [harness.PROGRAM, "join", address, "--site", "edge", "--dir", workspace / "edge",
         "--token", workspace / "run/state/tokens/edge.token"], stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL, env=harness.environment(failpoint), start_new_session=True)


def test_a_joined_site_with_a_slow_disk_publishes_and_prunes(workspace):
    home, edge = workspace / "run", workspace / "edge"
    run, address = joined_run(workspace)
    harness.wait_for(lambda: harness.events(home, "few copies"), story=home)
    status = json.loads(harness.viaduct("status", home, "--json").stdout)["checkpoint"]
    assert (status["replicas"], status["verified_sites"]) == (2, ["home"])

    visitor = join(workspace, address, SLOW_DISK)
    harness.wait_for(lambda: len(published(home, "edge")) >= 2, story=home)
    harness.hurry(edge, SLOW_DISK)
    harness.viaduct("stop", home)
    _, said = run.communicate(timeout=harness.TIMEOUT_S)
    visitor.wait(timeout=harness.TIMEOUT_S)

    assert "has 1 of the 2 copies that checkpoint.replicas asks for" in said
    assert "few_copies" in [notice["kind"] for notice in harness.report(home)["notices"]]
    kept = folders(edge, "edge")
    assert [step for step in kept if kept[step]] == [min(kept)]
    assert min(kept) >= published(home, "edge")[1]
    verified = harness.viaduct("ckpt", "verify", edge / f"ckpt/edge/step-{min(kept):08}")
    assert verified.returncode == 0, verified.stderr


def test_a_joined_site_may_be_silent_as_long_as_the_spec_says(workspace, monkeypatch):
    home, edge = workspace / "run", workspace / "edge"
    monkeypatch.setenv("VIADUCT_LEASE_MS", "4000")
    run, address = joined_run(workspace, "coordinator.silence_seconds=60")
    visitor = join(workspace, address)
    harness.wait_for(lambda: published(home, "edge"), story=home)
    silent = [pid for role in ("agent", "ps", "worker") for pid, _ in harness.processes(edge, role)]
    assert len(silent) == 3
    for pid in silent:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(6)
    for pid in silent:
        os.kill(pid, signal.SIGCONT)
    step = harness.step_of(home)
    harness.wait_for(lambda: harness.step_of(home) > step + 5, story=home)
    assert not harness.events(home, "site left") + harness.events(home, "dead")
    harness.viaduct("stop", home)
    run.communicate(timeout=harness.TIMEOUT_S)
    visitor.wait(timeout=harness.TIMEOUT_S)
