"""With `viaduct submit`, a requeue, a cut and a replaced machine need no manual step."""
import json
import re

import harness
import pytest
from cluster import rig as cluster_rig
from cluster.job import PROGRAMS
from machines.rig import RENT, Cloud
from machines.training import SAVE_STEPS, results_of, spec_of


@pytest.fixture
def cluster(ssh_tools):
    if reason := cluster_rig.why_not():
        pytest.skip(reason)
    with cluster_rig.Cluster() as started:
        login = started.login
        started.machines = started.enter_context(Cloud(started.folder, started.notes, login))
        login.run("/usr/bin/python3", "-m", "venv", "--without-pip", "venv")
        login.variables.update(PATH=f"{login.home}/venv/bin:{login.variables['PATH']}")
        started.slurm.ask("scontrol", "ping")
        yield started


def install(cluster, site):
    first = {"name": "onprem", "via": "slurm", "nodes": 2, "ranks": 2, "time": "2h"}
    spec = spec_of(site, first=first, worker={"env": {"CLUSTER_JOB": "job"}})
    for name, text in {"train.py": (PROGRAMS / "saves.py").read_text(),
                       "job.yaml": json.dumps(spec),
                       "ranks.py": (PROGRAMS / "ranks.py").read_text()}.items():
        cluster.login.run("sh", "-c", 'mkdir -p job && printf %s "$1" >"job/$0"', name, text)
    for node in cluster.nodes:
        node.run("ls")      # as after the minutes that a job waits in a real queue


def test_a_requeue_a_cut_and_a_replaced_machine(cluster):
    cloud, run_dir = cluster.machines, cluster.export / "job/run"
    install(cluster, {"rent": {**RENT, "patience": "20s"}})
    for step in 4, 7, 10:
        (cluster.notes / f"hold-{step}").touch()

    def story():
        return "".join(log.read_text()[-3000:] for log in (*run_dir.glob("slurm/*.out"),
                                                           *run_dir.glob("log/relay.out")))

    def wait_for(condition):
        harness.wait_for(condition, 2 * cluster.patience_s, 0.2, story=story)

    def all_have(what):
        wait_for(lambda: len([*cluster.notes.glob(f"job-{what}-rank-*")]) == 3)

    def held(step):
        all_have(f"held-{step}")
        wait_for(lambda: any(run_dir.glob(f"ckpt/onprem/step-*{step - step % SAVE_STEPS}")))

    def said(text):
        return (run_dir / "log/relay.out").read_text().count(text)

    submitted = cluster.login.run("viaduct", "submit", "job.yaml", "--dir", "run", cwd="job")
    assert "viaduct relay" not in submitted.stderr
    number = (run_dir / "slurm/id").read_text().strip()

    held(4)
    cluster.slurm.ask("scontrol", "requeue", number)
    cluster.slurm.start_again(number)
    all_have("began-3")
    (cluster.notes / "hold-4").unlink()

    held(7)
    connections = said("is connected")
    with cloud.cut("REJECT"):
        wait_for(lambda: said("cannot reach"))
    wait_for(lambda: said("is connected") > connections)
    (cluster.notes / "hold-7").unlink()

    held(10)
    assert not [*cluster.notes.glob("job-began-6-*")] and len(cloud.calls) == 1
    next(iter(cloud.rented.values())).cut_power()
    all_have("began-9")
    (cluster.notes / "hold-10").unlink()

    wait_for(lambda: said("released machine") == 2)
    assert harness.report(run_dir)["status"] == "completed" and not cloud.rented
    printed = cluster.login.run("viaduct", "logs", "run", cwd="job").stdout
    assert dict(re.findall(r"RESULT of rank (\d+): (\w+)", printed)) == results_of(3)
    assert cluster.slurm.job(number)["Restarts"] == "1" and "no relay" not in story()


def test_submit_refuses_a_machine_that_it_cannot_reach(cluster):
    install(cluster, {"host": cluster.machines.machine(is_known=False).login})
    refused = cluster.login.run("viaduct", "submit", "job.yaml", cwd="job", check=False)
    assert refused.returncode == 3 and "Host key verification failed" in refused.stderr
    assert not cluster.slurm.ask("squeue", "-h") and not (cluster.export / "job/runs").exists()
