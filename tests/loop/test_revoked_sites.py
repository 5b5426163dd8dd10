"""Revocations in own loops: with a hub, a takeover, several nodes and a recovery run."""
import json
import shutil

import harness
import pytest
from access_runs import has_expired, node_keys
from cloud.node_rig import kill_node, start_node
from second_runs import Pruned
from takeover_runs import Lost
from test_own_launchers import Job


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize("by_key", [False, pytest.param(True, marks=pytest.mark.full)])
def test_nobody_waits_for_a_revoked_site_even_after_a_takeover(workspace, monkeypatch, by_key):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Lost(workspace, holds=(4, 8))
    run = job.run()
    token = shutil.copy(job.dir / "state/tokens/cluster.token", workspace)
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(4, "cluster")
    job.at(4, "cloud")
    login = harness.viaduct("grant", job.dir, "--user", "admin", "--role", "owner").stdout.strip()
    admin = workspace / "admin"
    assert harness.viaduct("login", "--token", login, "--dir", admin).returncode == 0
    entries = json.loads(harness.viaduct("access", admin, "--json").stdout)["access"]
    key, = (entry["key"] for entry in entries if entry["name"] == "cluster")
    target = ("--key", key) if by_key else ("--site", "cluster")
    assert harness.viaduct("revoke", admin, *target).returncode == 0
    assert cluster.wait(harness.TIMEOUT_S) == 5
    job.release(4)
    job.at(8, "cloud")
    assert harness.viaduct("join", "--token", token, "--dir", workspace / "cluster").returncode == 5
    assert harness.viaduct("drain", admin, "--site", "cluster", "--give-up").returncode == 0

    job.lose_hub(run)
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    assert not (job.dir / "state/tokens/cluster.token").exists()
    assert "revoked" in harness.viaduct("access", job.dir).stdout
    job.release(8)
    for process in (hub, cloud):
        job.ends(process)
    assert "site cloud has finished: the training is complete\n" in job.output.read_text()
    job.check_result()


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize("gives_up", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_hub_keeps_the_checkpoint_that_only_a_revoked_site_has(workspace, gives_up):
    job = Lost(workspace, holds=(7,), checkpoint={"every": "2 steps"},
               sync={"between": {"wait": "1m"}})
    run, cluster = job.run(), job.join("cluster")
    job.at(7, "cluster")
    job.wait_for(lambda: harness.events(job.dir, "checkpoint"))
    revoked = harness.viaduct("revoke", job.dir, "--site", "cluster")
    assert (revoked.returncode, "--site cluster --give-up" in revoked.stderr) == (0, True)
    job.ends(cluster, code=5)
    job.release(7)
    cloud = job.join("cloud")
    job.wait_for(lambda: harness.events(job.dir, "site needed"))
    way_out = ("drain", job.dir, "--give-up") if gives_up else ("token", job.dir)
    assert harness.viaduct(*way_out, "--site", "cluster").returncode == 0
    for process in (cloud, run) if gives_up else (job.join("cluster"), cloud, run):
        job.ends(process)
    job.check_result()


@pytest.mark.full
def test_two_nodes_come_back_expired_and_are_revoked_together(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_CERTIFICATE_SECONDS", "6")
    job = Job.with_edge(workspace, {}, {"nodes": 2, "ranks": 2}, (3, 6))
    run = job.run()
    job.wait_for(job.takes_joins)
    nodes = [start_node(job, node) for node in (0, 1)]
    job.ranks_at(3, 3)
    for node in nodes:
        kill_node(node)
    job.wait_for(lambda: has_expired(workspace / "edge/state/tls/agent-edge.pem"))
    nodes = [start_node(job, node) for node in (1, 0)]
    job.release(3)
    job.ranks_at(6, 3)
    assert harness.viaduct("revoke", job.dir, "--site", "edge").returncode == 0
    for node in nodes:
        job.ends(node, code=5)
    job.release(6)
    job.ends(run)
    assert harness.report(job.dir)["status"] == "completed"


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_new_hub_waits_for_a_site_that_was_admitted_again_but_not_for_its_key(workspace):
    job = Lost(workspace, holds=(4, 8))
    run = job.run()
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(4, "cluster")
    job.at(4, "cloud")
    key = workspace / "cluster/state/tls/own.key"
    revoked = key.read_bytes()
    assert harness.viaduct("revoke", job.dir, "--site", "cluster").returncode == 0
    job.ends(cluster, code=5)
    assert harness.viaduct("token", job.dir, "--site", "cluster").returncode == 0
    job.wait_for(lambda: "cluster - site valid" in (workspace / "cloud/state/access").read_text())

    job.lose_hub(run)
    hub = job.take_over("cloud")
    job.release(4)
    job.wait_for(lambda: any("cluster" in event["who"] for kind in ("site needed", "waiting")
                             for event in harness.events(job.dir, kind)))
    cluster = job.join("cluster")
    job.at(8, "cluster")
    assert key.read_bytes() != revoked
    job.release(8)
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()


@pytest.mark.full
def test_a_recovery_run_resumes_with_a_new_authority(workspace):
    job = Pruned.with_edge(workspace, {}, {}, ())
    run = job.run()
    job.wait_for(job.takes_joins)
    joined = job.start("join", *job.way_in())
    job.held(2, run)
    assert "in its folder recovery" in harness.viaduct("revoke", job.dir, "--site", "home").stderr
    assert harness.viaduct("stop", job.dir).returncode == 0
    job.ends(run)
    job.ends(joined)
    authority = job.second / "state/tls/ca.key"
    old = authority.read_bytes()
    for folder in (job.dir, job.second):
        for name in ("tls", "tokens", "next"):
            shutil.rmtree(folder / "state" / name, ignore_errors=True)
    job.let_go()
    run, token = job.run("--resume"), job.second / "state/tokens/edge.token"
    job.wait_for(lambda: token.exists() or run.poll() is not None)
    job.ends(job.start("join", "--token", token, "--dir", workspace / "edge/anew"))
    job.ends(run)
    assert harness.report(job.second)["status"] == "completed"
    assert authority.read_bytes() != old


@pytest.mark.full
def test_a_machine_has_one_key_for_both_runs_of_a_recovery(workspace):
    job = Pruned.with_edge(workspace, {}, {}, ())
    run = job.run()
    job.wait_for(job.takes_joins)
    joined = job.start("join", *job.way_in())
    job.held(2, run)
    entry, = json.loads(harness.viaduct("access", job.dir, "--json").stdout)["access"]
    assert harness.viaduct("revoke", job.dir, "--key", entry["key"]).returncode == 0
    job.ends(joined, code=5)
    job.let_go()
    job.ends(run)
    assert harness.report(job.second)["status"] == "completed"
    assert f"{entry['key']} site revoked" in (job.dir / "state/access").read_text()


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_takeover_inherits_a_revoked_key_and_admits_the_nodes_again(workspace):
    job = Lost(workspace, holds=(4, 8))
    spec = json.loads(job.spec.read_text())
    spec["sites"][2] |= {"nodes": 2, "ranks": 2}
    job.spec.write_text(json.dumps(spec))

    def listed():
        entries = json.loads(harness.viaduct("access", job.dir, "--json").stdout)["access"]
        return {each["key"]: each["state"] for each in entries
                if each["name"] == "cluster" and each["key"]}

    run = job.run()
    job.ends(job.join("cluster", "worker.program=missing.py", folder="gone"), code=2)
    gone, = listed()
    assert harness.viaduct("token", job.dir, "--site", "cluster").returncode == 0
    sites = [job.join("cluster"), *(job.join("cloud", "--node", node) for node in (0, 1))]
    job.at(4, "cluster")
    job.at(4, "cloud")
    assert harness.viaduct("revoke", job.dir, "--key", gone).returncode == 0
    job.wait_for((workspace / "cloud/state/access").exists)
    before = listed()
    assert sorted(before.values()) == ["revoked", "valid"]

    job.lose_hub(run)
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.is_accepted("cloud"))
    assert f"key {gone} of site cluster stays revoked" in job.output.read_text()
    job.ends(job.join("cluster"))
    job.release(4)
    job.at(8, "cluster")
    job.at(8, "cloud")
    assert listed() == before
    assert len({node_keys(job.dir)[f"worker cloud/{rank}"] for rank in (0, 1)}) == 2
    job.release(8)
    for process in (hub, *sites):
        job.ends(process)
    job.check_result()
