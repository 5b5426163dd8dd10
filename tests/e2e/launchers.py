"""Slurm's commands and mpirun as sites have them: welcome texts around the answers, variables of a profile and of a surrounding job, a program that only a container
has, launchers of other MPIs, ranks bound to one core. The commands on PATH are small scripts; tests/e2e/slurm.py has a real Slurm. Prints TAP."""
import os
import shutil
import subprocess
from pathlib import Path

from harness import PROGRAM, ROOT, environment, finish, processes, report, run, skip, spec, step_of, test, viaduct, wait_for, workspace

TINY = {"model": {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": 16}, "export": None, "checkpoint": {"every": "100000 steps"}}
OPEN_MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
WELCOME = "echo; echo 'Welcome to the cluster: 2 nodes are down'"


def commands(folder, **scripts):
    """A folder of commands for the front of PATH."""
    folder.mkdir(exist_ok=True)
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    return folder


def with_path(folder, **more):
    return environment(PATH=f"{folder}:{os.environ['PATH']}", **more)


def variables(path):
    return dict(line.split("=", 1) for line in path.read_text().splitlines() if "=" in line) if path.exists() else {}


# ---- Slurm ----
def slurm_job(folder, **site):
    return spec(folder, sites=[{"name": "a", "via": "slurm", "ranks": 1, "time": "30m", **site}], **TINY)


def submissions(work):
    seen = work / "sbatch.env"
    queue = "test -e {0}/over || {{ {1}; echo '4711|RUNNING'; }}".format(work, WELCOME)
    fake = commands(work / "bin", sbatch=f"env > {seen}; echo x >> {work}/count; {WELCOME}; echo 4711; echo 'You have 1 job.'", squeue=f"env > {work}/squeue.env; {queue}")
    job, run_dir = slurm_job(work, partition="gpu"), work / "run"
    profile = {"SBATCH_ACCOUNT": "team", "SBATCH_PARTITION": "debug", "SBATCH_SIGNAL": "KILL", "SLURM_CONF": "/etc/slurm.conf", "MY_OWN": "1", "SQUEUE_STATES": "PENDING"}
    outer = {"SLURM_JOB_ID": "12", "SLURM_MEM_PER_CPU": "1000", "SLURM_HET_SIZE": "2", "SLURM_RESTART_COUNT": "3", "SLURM_TIME_FORMAT": "relative"}
    r = viaduct("submit", job, "--dir", run_dir, env=with_path(fake, **profile, **outer))
    test("a welcome text around sbatch's job number: the number is found", r.returncode == 0 and "Slurm job 4711," in r.stdout and (run_dir / "slurm/id").read_text() == "4711",
         r.stdout + r.stderr)
    got = variables(seen)
    left = [name for name in outer if name in got]
    test("sbatch inside another job: nothing of that job goes along", not left, left)
    test("... but what a profile has for sbatch and for the job does, unless the spec or the script says it",
         {k: got.get(k) for k in profile} == {**profile, "SBATCH_PARTITION": None, "SBATCH_SIGNAL": None}, got)
    r = viaduct("submit", job, "--dir", run_dir, env=with_path(fake, **profile))
    test("a job that waits or runs is found behind a welcome text: no second submission", r.returncode == 6 and "Slurm job 4711, which is RUNNING" in r.stderr and
         (work / "count").read_text() == "x\n", r.stderr)
    got = variables(work / "squeue.env")
    test("squeue gets no SQUEUE_*, the standard form of time and locale C", "SQUEUE_STATES" not in got and got.get("SLURM_TIME_FORMAT") == "standard" and got.get("LC_ALL") == "C", got)
    (work / "over").touch()
    r = viaduct("submit", job, "--dir", run_dir, env=with_path(fake))
    test("... and one that is over is not taken for a job by the welcome text", r.returncode == 0, r.stderr)
    fake = commands(work / "dumb", sbatch="echo thanks", squeue="exit 1")
    r = viaduct("submit", job, "--dir", work / "dumb-run", env=with_path(fake))
    test("an answer without a number: says that the job is there, and how to find it", r.returncode == 1 and "squeue --me" in r.stderr and (work / "dumb-run/slurm/job.yaml").exists(), r.stderr)
    fake = commands(work / "refuses", sbatch="echo 'error: invalid account' >&2; exit 1", squeue="exit 1")
    r = viaduct("submit", job, "--dir", work / "none/run", env=with_path(fake))
    test("a submission that Slurm refuses leaves no folder", r.returncode != 0 and "nothing was submitted" in r.stderr and not (work / "none").exists(), r.stderr)


def inside_a_job(work):
    """The start of a batch script, whose PATH and variables are those of a site."""
    job = slurm_job(work)
    only = commands(work / "only", srun="exit 1")
    r = viaduct("run", job, "--dir", work / "r1", env=environment(PATH=str(only), SLURM_JOB_ID="7"))
    test("no scontrol on the PATH: an error before the run begins", r.returncode == 4 and "`scontrol` is not on the PATH" in r.stderr and not (work / "r1").exists(), f"{r.returncode} {r.stderr}")
    over = commands(work / "gone", srun="exit 1", scontrol=f"{WELCOME}; echo 'JobId=7 JobName=x JobState=COMPLETED Restarts=0 '")
    r = viaduct("run", job, "--dir", work / "r2", env=with_path(over, SLURM_JOB_ID="7"))
    test("a shell that still has the variables of a job that is over is told so", r.returncode == 2 and "Slurm job 7" in r.stderr and "is over (COMPLETED)" in r.stderr, r.stderr)
    running = commands(work / "runs", srun=f"env > {work}/srun.env; echo \"$@\" > {work}/srun.words; echo 'srun: error: no such partition' >&2; exit 1",
                       scontrol=f"{WELCOME}; echo 'JobId=7 JobName=x JobState=RUNNING Restarts=0 EndTime=Unknown '")
    outer = {"SLURM_RESTART_COUNT": "3", "SLURM_HET_SIZE": "2", "SLURM_MEM_PER_CPU": "1000", "SLURM_TIMELIMIT": "1"}
    viaduct("run", job, "--dir", work / "r3", env=with_path(running, SLURM_JOB_ID="7", VIADUCT_STEP_PROGRAM="/shared/viaduct", **outer))
    book = (work / "r3/state/slurm").read_text() if (work / "r3/state/slurm").exists() else ""
    test("a restart count that scontrol does not confirm is not believed", book.startswith("start 7 0 "), book)
    seen = report(work / "r3")
    test("srun that refuses every step: the run has failed, with srun's words", seen.get("status") == "failed" and "no such partition" in seen.get("error", ""), seen.get("error"))
    got = variables(work / "srun.env")
    test("srun is given the job, and no option that another job left", got.get("SLURM_JOB_ID") == "7" and got.get("SLURM_RESTART_COUNT") == "0" and
         not {"SLURM_HET_SIZE", "SLURM_MEM_PER_CPU", "SLURM_TIMELIMIT"} & set(got), got)
    test("agents are started by the name that submit --program gave", " /shared/viaduct agent " in (work / "srun.words").read_text())


def containers(work):
    """A mount that only this process sees, as the file system of a container."""
    job = slurm_job(work)
    r = viaduct("slurm", "render", job, "--program", "/shared/bin/viaduct")
    test("slurm render --program: the script has that path, and no warning", "viaduct='/shared/bin/viaduct'\n" in r.stdout and not r.stderr, r.stdout + r.stderr)
    r = viaduct("slurm", "render", job, "--program", "bin/viaduct")
    test("... a path that depends on the folder is refused", r.returncode == 2 and "write an absolute path" in r.stderr, r.stderr)
    if os.geteuid() != 0 or subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode != 0:
        return skip("a program that only a container has", "needs root and a mount namespace")
    inner = work / "inner"
    inner.mkdir()
    script = f'mount --bind "{Path(PROGRAM).parent}" "{inner}" && exec "{inner}/{Path(PROGRAM).name}" slurm render "{job}"'
    r = subprocess.run(["unshare", "--mount", "--propagation", "private", "sh", "-c", script], capture_output=True, text=True)
    test("slurm render in a container warns of a path that the nodes do not have, and names --program", r.returncode == 0 and f"{inner}/" in r.stderr and "--program PATH" in r.stderr,
         r.stderr)
    (work / "local").mkdir()
    local = spec(work / "local", sites=[{"name": "a", "via": "local", "ranks": 1}], **TINY)
    none = subprocess.run(["unshare", "--mount", "--propagation", "private", "sh", "-c", script.replace(f'"{job}"', f'"{local}"')], capture_output=True, text=True)
    test("... and of a spec without a Slurm site it says that alone", none.returncode == 2 and none.stderr.count("\n") == 1 and "no site with `via: slurm`" in none.stderr, none.stderr)
    script = work / "gone.sh"
    script.write_text(r.stdout)
    r = subprocess.run(["bash", script], capture_output=True, text=True)
    test("... and the script says it too, on a node that has no such program", r.returncode == 4 and "--program PATH" in r.stderr, f"{r.returncode} {r.stderr}")


# ---- MPI ----
def other_launchers(work):
    job = spec(work, sites=[{"name": "a", "via": "mpirun", "ranks": 2}], **TINY)
    for who, env in (("MPICH's mpirun", ("PMI_RANK", "PMI_SIZE")), ("srun", ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"))):
        run_dir = work / env[0]
        both = [subprocess.Popen([PROGRAM, "run", job, "--dir", run_dir], stderr=subprocess.PIPE, text=True, env=environment(**{env[0]: str(rank), env[1]: "2"})) for rank in (0, 1)]
        said = [p.communicate(timeout=60)[1] for p in both]
        test(f"{who} with two processes: one error that says what to do, and no run", [p.returncode for p in both] == [2, 2] and not said[1] and said[0].count("\n") == 1 and
             "has started 2 processes" in said[0] and "mpirun -n 2 viaduct run SPEC" in said[0] and not run_dir.exists(), said)
    hydra = "echo 'HYDRA build details:'; echo '    Version:                                 4.0.2'"
    fake = commands(work / "mpich", mpirun=hydra)
    bare = environment(PATH=str(fake))
    r = viaduct("run", job, "--dir", work / "r", env=bare)
    test("`mpirun` is MPICH's and there is no other: one error before the first step", r.returncode == 2 and "MPICH 4.0.2" in r.stderr and "openmpi-bin" in r.stderr and
         not (work / "r").exists(), f"{r.returncode} {r.stderr}")
    r = viaduct("doctor", env=bare)
    test("doctor says whose `mpirun` is", "`mpirun` belongs to MPICH 4.0.2" in r.stdout or "no libmpi" in r.stdout, r.stdout)
    if not shutil.which("mpirun.openmpi") or not any(ROOT.glob("build/*/plugins/viaduct-mpi.so")):
        return skip("Open MPI's mpirun behind another one", "no mpirun.openmpi, or no MPI plugin")
    r = run(job, work / "r", "train.steps=20", PATH=f"{fake}:{os.environ['PATH']}", PMIX_RANK="0", OMPI_MCA_ess="pmi", SLURM_NODELIST="none[1-2]", SLURM_JOB_ID="1",
            SLURM_TASKS_PER_NODE="1(x2)")
    test("Open MPI's mpirun behind it is used; a surrounding world and job do not reach it", r.returncode == 0, r.stderr)


def bound_to_a_core(work):
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2 or not shutil.which("mpirun") or not any(ROOT.glob("build/*/plugins/viaduct-mpi.so")):
        return skip("ranks that mpirun binds", "needs two cores, mpirun and the MPI plugin")
    job, run_dir = spec(work, sites=[{"name": "a", "via": "mpirun", "ranks": 1, "threads": 2}], **TINY), work / "bound"
    p = subprocess.Popen(["mpirun", "--bind-to", "core", "-n", "1", PROGRAM, "run", job, "--dir", run_dir, "train.steps=1000000"], stdout=subprocess.DEVNULL,
                         stderr=subprocess.PIPE, text=True, env=environment(**OPEN_MPI), start_new_session=True)
    wait_for(lambda: step_of(run_dir) > 0, running=[p], story=run_dir)
    masks = {words[0]: sorted(os.sched_getaffinity(pid)) for pid, words in processes(run_dir) if words[0] != "run"}
    test("mpirun binds to one core: a rank with two threads, the coordinator and the agent may use all that mpirun may", {"worker", "coordinator", "agent"} <= set(masks) and
         all(m == cores for m in masks.values()), masks)
    p.terminate()
    p.communicate(timeout=60)


with workspace() as directory:
    for part in (submissions, inside_a_job, containers, other_launchers, bound_to_a_core):
        folder = Path(directory) / part.__name__
        folder.mkdir()
        part(folder)
finish()
