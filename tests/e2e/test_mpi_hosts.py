"""`mpirun viaduct run` with ranks on several hosts trains what one host trains."""
import json
import os
import signal

import harness
import pytest
from access_runs import node_keys
from loop.test_own_launchers import Job, places
from mpi_hosts import hosts_in

TRAIN = {"steps": 60, "batch": 32, "lanes": 8, "seed": 7, "deterministic": True,
         "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9}}
CLUSTER = {"name": "cluster", "via": "mpirun", "ranks": 2}
BOTH, IDS = [CLUSTER, {"name": "other", "ranks": 1}], ["one site", "two sites"]
SITES = pytest.mark.parametrize("sites", [[CLUSTER], BOTH], ids=IDS)
SITES_OF_SCRIPTS = pytest.mark.parametrize(
    "sites", [pytest.param([CLUSTER], marks=pytest.mark.full), BOTH], ids=IDS)
# No rank of the scripts restarts, and each spare process would import PyTorch.
NO_SPARE = {} if harness.FULL else {"VIADUCT_SPARE": "off"}
SLOW = harness.paced(lane_ms=100)


@pytest.fixture
def hosts(workspace):
    with hosts_in(workspace, 3) as made:
        yield made


def spec_of(folder, sites, **top):
    keys = {"train": TRAIN, "sites": sites, "export": None, "coordinator": None,
            "checkpoint": {"every": "10 steps"}}
    return harness.tiny_spec(folder, **keys | top)


def check_completed(hosts, weights):
    report = harness.report(hosts.folder / "run")
    assert (report["status"], report["weights_sha256"]) == ("completed", weights), hosts.story()
    assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)


def pid_of_rank(run, rank):
    return next(pid for pid, words in harness.processes(run, "worker")
                if words[words.index("--rank") + 1] == str(rank))


@SITES
def test_built_in_model(hosts, workspace, sites):
    spec = spec_of(workspace, sites)
    hosts.ends(hosts.mpirun([2, 1], spec, "--dir", workspace / "run"))
    check_completed(hosts, harness.reference(spec))
    assert "has 2 hosts; the run listens for them at 10.78.0.1" in hosts.output.read_text()
    assert not hosts.left_on(1)


@SITES
def test_c_trainer(hosts, workspace, sites):
    spec, worker = spec_of(workspace, sites), ("--worker", harness.driver("own_trainer"))
    assert harness.run(spec, workspace / "alone", *worker, "sites=[{name: a}]").returncode == 0
    hosts.ends(hosts.mpirun([1, 2], spec, "--dir", workspace / "run", *worker))
    check_completed(hosts, harness.report(workspace / "alone")["weights_sha256"])


@SITES_OF_SCRIPTS
def test_own_loop(hosts, workspace, sites):
    job = Job(workspace, sites, (3,))
    world = hosts.mpirun([1, 1], job.spec, "--dir", job.dir, **NO_SPARE)
    ranks = job.ranks_at(3, 2)
    assert places(ranks) == [(0, 2, 0, 1, 0, 2), (1, 2, 0, 1, 1, 2)]
    assert {rank["env"]["MASTER_ADDR"] for rank in ranks} == {"10.78.0.1"}
    job.release(3)
    hosts.ends(world)
    job.check_result(1 + len(sites))
    assert not hosts.left_on(1)


def test_a_job_of_two_hosts_joins_with_its_own_server(hosts, workspace):
    address, run = "10.78.0.1:7000", workspace / "run"  # a port of that host's own network
    spec = spec_of(workspace, [{"name": "home", "ps_shards": 1},
                               {"name": "edge", "via": "join", "ps_shards": 1}],
                   coordinator={"listen": address, "address": address},
                   train=TRAIN | {"steps": 600})
    home = hosts.start(0, harness.PROGRAM, "run", spec, "--dir", run, VIADUCT_FAILPOINT=SLOW)
    hosts.wait_for(lambda: harness.step_of(run))
    world = hosts.mpirun([0, 1, 1], spec, "--site", "edge", "--coordinator", address, "--token",
                         run / "state/tokens/edge.token", "--dir", workspace / "edge")
    log = workspace / "edge/log/worker-edge-1.jsonl"
    hosts.wait_for(lambda: log.exists() and "2 ranks sum over mpi, lanes" in log.read_text())
    keys = node_keys(run)
    assert keys["agent edge/0"] == keys["worker edge/0"] != keys["worker edge/1"]
    harness.hurry(run, SLOW)
    hosts.ends(home)
    hosts.ends(world)
    check_completed(hosts, harness.reference(spec))
    assert not harness.report(run)["restarts"]


@SITES
def test_each_end_can_be_resumed_on_other_hosts(hosts, workspace, sites):
    # So many steps that three ends come before the last one, however late they are.
    spec, run = spec_of(workspace, sites, train=TRAIN | {"steps": 300}), workspace / "run"

    def trains(ranks, *words):
        step = harness.step_of(run) if words else 10
        world = hosts.mpirun(ranks, run / "spec.yaml" if words else spec, "--dir", run, *words,
                             VIADUCT_FAILPOINT=harness.paced(lane_ms=40))
        hosts.wait_for(lambda: harness.step_of(run) > step + 1)
        return world

    def ends(world, code):
        hosts.ends(world, code)
        hosts.wait_for(lambda: not harness.processes(run))
        return harness.report(run)

    world = trains([1, 1])
    os.kill(pid_of_rank(run, 1), signal.SIGKILL)
    ends(world, 75)
    world = trains([0, 1, 2], "--resume")
    world.send_signal(signal.SIGUSR1)
    report = ends(world, 130)
    assert (report["status"], report["checkpoint"]["step"]) == ("stopped", report["steps"])
    world = trains([1, 0, 1], "--resume")
    world.terminate()
    report = ends(world, 1)
    if len(sites) == 1:
        assert "too quickly for its hosts to save" in hosts.output.read_text()
    else:
        assert (report["status"], report["checkpoint"]["step"]) == ("stopped", report["steps"])
    hosts.ends(hosts.mpirun([2], run / "spec.yaml", "--dir", run, "--resume"))
    check_completed(hosts, harness.reference(spec))


def test_what_only_the_first_host_has_is_named(hosts, workspace):
    spec = spec_of(workspace, [CLUSTER])
    words = spec, "--dir", workspace / "run"
    hosts.ends(hosts.mpirun([1, 1], *words, "coordinator.listen=127.0.0.1:7000"), 2)
    assert hosts.output.read_text().count("write coordinator.listen=0.0.0.0:7000") == 1
    hosts.ends(hosts.start(0, "mpirun", "-n", 2, "--host", "10.78.0.1,10.78.0.2", harness.PROGRAM,
                           "run", *words, "name=${NAME}", NAME="first"), 2)
    assert "rank 1 on host h1" in hosts.output.read_text()
    assert "NAME" in hosts.output.read_text().split("variable to them)")[1]
    hosts.ends(hosts.mpirun([1, 1], *words, "--resume", "name=${NAME}", NAME="first"))


def test_the_mpirun_of_an_agent_has_the_users_settings_and_stays_on_its_host(hosts, workspace):
    (workspace / "hostfile").write_text("10.78.0.2 slots=2\n")
    settings = {"PMIX_MCA_gds": "hash", "OMPI_MCA_orte_tmpdir_base": str(workspace),
                "OMPI_MCA_orte_default_hostfile": str(workspace / "hostfile")}
    script = workspace / "rank.sh"
    script.write_text(f"#!/bin/sh\necho $(hostname) $PMIX_MCA_gds $OMPI_FILE_LOCATION >> seen\n"
                      f"exec {harness.driver('own_trainer')}\n")
    script.chmod(0o755)
    spec = spec_of(workspace, [CLUSTER], model=None, data=None, worker={"program": str(script)})
    hosts.ends(hosts.start(0, harness.PROGRAM, "run", spec, "--dir", workspace / "run", **settings))
    seen = [line.split() for line in (workspace / "seen").read_text().splitlines()]
    assert [words[:2] for words in seen] == [["h0", "hash"]] * 2
    assert seen[0][2].startswith(str(workspace))
    assert json.loads((workspace / "run/report.json").read_text())["status"] == "completed"
