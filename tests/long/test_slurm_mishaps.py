"""Rarer ends of a Slurm job, and those that take minutes of waiting."""
import os
import signal
import subprocess
import time

import harness
import pytest
from slurm_jobs import TIMED_OUT, Job, cluster_in, playing

CANCELS = "PreemptMode=CANCEL GraceTime=200"  # Slurm itself would not requeue


def shorter_second_site(job):
    job.describe(job.site(), job.site(name="b", partition="short", time="2m"))
    job.trains()
    job.completes("time limit")
    assert "saves 60 s before it, not 120 s" in job.output()


def second_site_times_out(job):
    """Its limit is lowered after the start, so nothing warns the run."""
    job.describe(job.site(), job.site(name="b", partition="lowered"))
    job.trains()
    job.cluster.command("scontrol", "update", f"JobId={job.number}+1", "TimeLimit=1")
    job.wait_for(lambda: len(job.book()) > 1)
    job.cluster.command("scontrol", "update", f"JobId={job.number}+1", "TimeLimit=30")
    job.completes("time limit")


def signal_during_requeue(job):
    job.trains()
    job.wrap("scontrol", "requeue", f"scancel --batch --signal=USR1 {job.number}; sleep 3")
    job.warn()
    job.completes("time limit")


def cancelled_during_requeue(job):
    job.trains()
    job.wrap("scontrol", "requeue", f"((n == 1)) && {{ scancel {job.number}; {TIMED_OUT}; }}")
    job.warn()
    job.wait_for(lambda: job.jobs() == ["CANCELLED"] or job.shown("Restarts") != "0")
    assert (job.jobs(), job.book()[-1]) == (["CANCELLED"], "end cancelled"), job.story()


def cut_answers(job):
    job.trains()
    job.wrap("scontrol", "show.job", 'case $n in 1) exit 0;; 2) kill -9 $$;; '
             '3) real "$@" | sed "s/PreemptTime.*//" | tr -d "\\n"; exit 0;; esac')
    job.preempt()
    job.completes("preemption")


def late_submission(job):
    """The first request arrives only when the second is on its way."""
    job.describe(job.site(slurm={"begin": "now+3600"}))
    job.wrap("sbatch", ".", f'((n == 1)) && {{ {TIMED_OUT}; }}; real "$@" > /dev/null')
    assert job.submit().returncode == 0
    assert job.jobs() == ["PENDING", "CANCELLED"]
    assert job.shown("JobState") == "PENDING"


def impatient_user(job):
    """Submits again: while sbatch hangs, after killing that command, and while squeue is silent."""
    job.describe(job.site(slurm={"begin": "now+3600"}))
    job.wrap("sbatch", ".", 'real "$@"; exec sleep 200')
    first = subprocess.Popen([harness.PROGRAM, "submit", job.spec, "--dir", job.dir],
                             env=job.cluster.env | job.variables, start_new_session=True)
    job.wait_for(job.jobs)
    assert "still waits for Slurm" in job.submit().stderr
    os.killpg(first.pid, signal.SIGINT)
    first.wait()
    assert "which is PENDING" in job.submit().stderr
    job.wrap("squeue", ".", TIMED_OUT)
    assert job.submit().returncode == 75
    assert job.jobs() == ["PENDING"]


def grace_time_ends_first(job):
    job.trains()
    job.wrap("scontrol", "show.job", '((n == 1)) && exec sleep 100; sleep 4')
    job.preempt()
    job.completes("preemption")


def second_site_is_preempted(job):
    job.describe(job.site(), job.site(name="b", partition="taken"))
    job.trains()
    job.preempt("taken")
    job.completes("preemption")


def next_job_waits(job):
    """The user does not know that the run has submitted itself again."""
    job.trains()
    job.cluster.command("scontrol", "update", f"JobId={job.number}", "Requeue=0")
    job.wrap("sbatch", "dependency", f'real --hold "$@"; {TIMED_OUT}')
    job.warn()
    job.wait_for(lambda: job.jobs() == ["COMPLETED", "PENDING"])
    assert job.submit().returncode == 6
    job.cluster.command("scontrol", "release", (job.dir / "slurm/id").read_text())
    job.completes("time limit")


def administrator_holds_it(job):
    job.trains()
    job.cluster.command("scontrol", "requeuehold", job.number)
    job.wait_for(lambda: len(job.book()) > 1 and job.shown("JobState") != "COMPLETING")
    assert job.submit().returncode == 6
    job.cluster.command("scontrol", "release", job.number)
    job.completes("preemption or other requeue")


CASES = {shorter_second_site: "", second_site_times_out: "", signal_during_requeue: "",
         cancelled_during_requeue: "", cut_answers: CANCELS, late_submission: "",
         impatient_user: "", grace_time_ends_first: "PreemptMode=CANCEL GraceTime=5",
         second_site_is_preempted: "GraceTime=60", next_job_waits: "", administrator_holds_it: ""}


@pytest.fixture(scope="module")
def played():
    with playing(CASES, {"short": "", "lowered": "", "taken": "GraceTime=60"}) as futures:
        yield futures


def test_the_controller_pauses_while_the_steps_start(workspace, played):
    with cluster_in(workspace, {"paused": ""}, message_timeout_s=3) as cluster:
        job = Job(cluster, workspace / "paused", None)
        controller = int((cluster.dir / "slurmctld.pid").read_text())
        job.wrap("srun", ".", f"((n == 1)) && kill -STOP {controller}")
        assert job.submit().returncode == 0
        harness.wait_for(lambda: job.calls("srun"))
        time.sleep(45)
        os.kill(controller, signal.SIGCONT)
        job.wait_for(lambda: harness.step_of(job.dir) or len(job.book()) > 1)
        job.completes()


def test_the_controller_is_restarted_at_the_time_limit(workspace, played):
    with cluster_in(workspace, {"restarted": ""}, message_timeout_s=3) as cluster:
        job = Job(cluster, workspace / "restarted", None)
        job.trains()
        job.wrap("scontrol", "requeue", "((n == 1)) && real shutdown slurmctld && sleep 3")
        job.warn()
        job.wait_for(lambda: "asking again" in job.output())
        assert job.submit().returncode == 75
        subprocess.run(["slurmctld"], env=cluster.env, check=True)
        job.completes("time limit")
        assert len(job.jobs()) == 1


@pytest.mark.parametrize("case", CASES)
def test_case(played, case):
    played[case].result()
