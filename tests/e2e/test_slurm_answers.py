"""A slow or lost answer of Slurm neither loses a job nor doubles it."""
import json
import os
import shutil
import signal

import harness
import pytest
from slurm_jobs import TIMED_OUT, Job, cluster_in, playing

CANCELS = "PreemptMode=CANCEL GraceTime=200"  # Slurm itself would not requeue


def slow_scontrol(job):
    job.trains()
    job.wrap("scontrol", "show.job", f"((n == 1)) && {{ {TIMED_OUT}; }}; ((n == 2)) && sleep 12")
    job.preempt()
    job.completes("preemption")


def lost_requeue(job):
    """The first request never arrives, and the answer to the second is lost."""
    job.trains()
    job.wrap("scontrol", "requeue", f'((n > 1)) && real "$@"; {TIMED_OUT}')
    job.warn()
    job.completes("time limit")
    assert (len(job.jobs()), job.shown("Restarts")) == (1, "1")


def lost_resubmission(job):
    job.trains()
    job.cluster.command("scontrol", "update", f"JobId={job.number}", "Requeue=0")
    job.wrap("sbatch", "dependency", f'((n > 1)) && real "$@"; {TIMED_OUT}')
    job.warn()
    job.completes("time limit")
    assert (len(job.jobs()), job.calls("sbatch")) == (2, 2)
    assert int((job.dir / "slurm/id").read_text()) > job.number


def no_grace_time(job):
    job.describe(job.site(slurm={"retries": {"node_failure": 0}}))
    job.trains()
    job.preempt()
    job.completes("preemption or other requeue")


def step_options(job):
    job.describe(job.site(slurm={"exclusive": True, "mem": "700M", "srun": ["--chdir=/usr"]}),
                 job.site(name="b", partition="second", time=None))
    assert "gives site 'b' these settings of an earlier site: time=1800s, mem=700M" \
        in job.trains().stderr
    second = job.cluster.job(f"{job.number}+1")
    assert (second["MinMemoryNode"], second["TimeLimit"]) == ("700M", "00:30:00")
    steps = job.cluster.command("scontrol", "-o", "show", "step").stdout.splitlines()
    assert any(" CPUs=4 " in step and f"NodeList={job.name} " in step for step in steps), steps
    assert any(os.readlink(f"/proc/{pid}/cwd") == "/usr" for pid in job.agents())
    job.completes()


def removed_directory(job):
    """The job of a removed run directory is never taken for the new one's."""
    job.describe(job.site(slurm={"begin": "now+3600"}))
    assert job.submit().returncode == 0
    shutil.rmtree(job.dir)
    assert "which is PENDING" in job.submit().stderr
    job.cluster.command("scancel", job.number)
    job.describe(job.site(partition="none"))
    assert "nothing was submitted" in job.submit().stderr
    assert not job.dir.exists()


def late_agent(job):
    """A stop does not wait for an agent that starts only after the coordinator has ended."""
    job.spec = job.folder / "job.yaml"
    job.spec.write_text(json.dumps({
        "viaduct": "v1", "name": job.name, "parallel": "script", "export": None,
        "worker": {"program": "/bin/true"}, "sites": [job.site()]}))
    job.wrap("srun", "agent", """until grep -qs '"stopped"' run/report.json; do sleep 0.2; done
        sleep 1""")
    assert job.submit().returncode == 0
    job.wait_for(lambda: job.calls("srun") and (job.dir / "state/coordinator.addr").exists())
    harness.viaduct("stop", job.dir)
    job.wait_for(lambda: job.jobs() == ["COMPLETED"])
    assert harness.report(job.dir)["status"] == "stopped"
    for log in job.dir.glob("log/agent-*"):
        assert "no connection to the coordinator" not in log.read_text()


CASES = {slow_scontrol: CANCELS, lost_requeue: "", lost_resubmission: "", no_grace_time: "",
         step_options: "", removed_directory: "", late_agent: ""}


@pytest.fixture(scope="module")
def played():
    with playing(CASES, {"second": ""}) as futures:
        yield futures


def test_submit_finds_the_job_that_a_paused_controller_takes_later(workspace, played):
    with cluster_in(workspace, {"paused": ""}, message_timeout_s=3) as cluster:
        job = Job(cluster, workspace / "paused", None)
        job.describe(job.site(slurm={"begin": "now+3600"}))
        controller = int((cluster.dir / "slurmctld.pid").read_text())
        job.wrap("squeue", ".", f"((n > 1)) && kill -CONT {controller}")
        os.kill(controller, signal.SIGSTOP)
        done = job.submit()
        assert (done.returncode, job.calls("squeue") > 1) == (0, True), done.stderr
        assert job.jobs() == ["PENDING"]
        assert (job.dir / "slurm/id").read_text() == str(job.number)


@pytest.mark.parametrize("case", CASES)
def test_case(played, case):
    played[case].result()
