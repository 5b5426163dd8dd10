"""Signals, what a parent leaves behind (ignored signals, closed descriptors, a tracer), and what a person does to a living run. A run saves up to its last step whoever gets a signal, and knows how its
processes ended."""
import contextlib
import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import (PROGRAM, ROOT, driver, environment, events, finish, free_ports, kill_all, logs,
                     one_site, paced, paused_pids, processes, report, run, skip, spec, start,
                     step_of, test, two_sites, viaduct, wait_for, workspace)

TINY = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": 16}
ENDLESS = {"steps": 1000000, "batch": 64, "lanes": 4, "seed": 1, "optimizer": {"name": "adamw", "lr": 0.001}}
SHORT = dict(ENDLESS, steps=40)
NEVER = {"every": "100000 steps"}

LIBC_SIGNALS = 0x3 << 31                 # 32 and 33 belong to the C library: nobody can set them, and a parent may have ignored them

def folder(w, name, **top):
    d = Path(w) / name
    d.mkdir()
    return spec(d, **{"model": TINY, "train": ENDLESS, "checkpoint": NEVER, "export": None, "sites": one_site(1), **top}), d / "run"


def signal_all(run_dir, signo):
    for pid, _words in processes(run_dir):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signo)


def saved(name, run_dir, process, code, at_least, seconds=15):
    """The run ends within `seconds`, has saved its last step, and says why it stopped and how it is resumed."""
    begin = time.time()
    try:
        _, err = process.communicate(timeout=60)
    except subprocess.TimeoutExpired:
        kill_all(run_dir)
        _, err = process.communicate()
    r, took = report(run_dir), time.time() - begin
    kept = (r.get("checkpoint") or {}).get("step")
    wrong = f"code {process.returncode} after {took:.1f} s, checkpoint {kept} of {r.get('steps')}, {r.get('status')} by {r.get('stopped_by')}\n{err[-900:]}\n{logs(run_dir)}"
    test(f"{name}: everything that was trained is saved, exit {code}", process.returncode == code and r.get("status") == "stopped" and kept == r.get("steps")
         and (kept or 0) >= at_least, wrong)
    test(f"{name}: the end within {seconds} s, and nothing lives on", took < seconds and not processes(run_dir), f"{processes(run_dir)} {wrong}")
    said = viaduct("status", run_dir).stdout
    test(f"{name}: `status` says who stopped it, and the command that resumes it", r.get("stopped_by") and r["stopped_by"] in said and "--resume" in said, said)
    return r


# ---- signals ----
def is_pending(pid, signo):
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status["ShdPnd"], 16) >> (signo - 1) & 1


def two_at_once(w):
    """A terminal signals the whole group, and a wrapper passes the same signal on: one wish."""
    for first, second in ((signal.SIGINT, signal.SIGINT), (signal.SIGTERM, signal.SIGINT)):
        job, run_dir = folder(w, f"twice-{first.name}-{second.name}")
        p = start(job, run_dir, failpoint=paced())
        wait_for(lambda: step_of(run_dir) >= 50, story=run_dir)
        p.send_signal(first)
        wait_for(lambda: not is_pending(p.pid, first), every=0.001)   # of two pending signals, the lower number comes first
        p.send_signal(second)
        saved(f"{first.name} and {second.name} at once", run_dir, p, 128 + first, 50)


def to_everyone(w):
    """As a service manager, a CI runner or a closed session does."""
    for name, signo, sites in (("one site", signal.SIGTERM, one_site(2)), ("two sites", signal.SIGTERM, two_sites(1, 1)), ("one site", signal.SIGHUP, one_site(1))):
        job, run_dir = folder(w, f"all-{signo.name}-{len(sites)}", sites=sites)
        p = start(job, run_dir, failpoint=paced())
        wait_for(lambda: step_of(run_dir) >= 50, story=run_dir)
        signal_all(run_dir, signo)
        saved(f"{signo.name} to every process, {name}", run_dir, p, 128 + signo, 50)


def again_later(w):
    """Who asks again after a second does not want to wait for what cannot be saved."""
    job, run_dir = folder(w, "again")
    p = start(job, run_dir, failpoint=paced("coordinator-checkpoint:stop"))
    wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
    p.send_signal(signal.SIGTERM)
    wait_for(lambda: paused_pids(run_dir, "coordinator"), story=run_dir)
    time.sleep(1.2)
    test("a run that cannot save waits", p.poll() is None)
    p.send_signal(signal.SIGTERM)
    begin = time.time()
    p.communicate(timeout=30)
    test("a second SIGTERM after a second ends it at once", p.returncode == 143 and time.time() - begin < 5 and not processes(run_dir) and report(run_dir).get("status") == "stopped",
         f"{p.returncode} {report(run_dir)}")


def drain(terminal):
    with contextlib.suppress(OSError):
        while os.read(terminal, 4096):
            pass


def closed_terminal(w):
    job, run_dir = folder(w, "terminal")
    terminal, inside = pty.openpty()
    p = subprocess.Popen(["setsid", "--ctty", PROGRAM, "run", job, "--dir", str(run_dir)], cwd=ROOT, env=environment(paced()), stdin=inside, stdout=inside, stderr=inside)
    os.close(inside)
    os.set_blocking(terminal, False)
    wait_for(lambda: drain(terminal) or step_of(run_dir) >= 50, story=run_dir)
    os.close(terminal)
    code = p.wait(timeout=60)
    r = report(run_dir)
    test("a terminal that closes: everything is saved, exit 129", code == 129 and r.get("status") == "stopped" and r.get("checkpoint") and r["checkpoint"]["step"] == r["steps"],
         f"{code} {r}\n{logs(run_dir)}")
    test("and the report says so", "SIGHUP" in (r.get("stopped_by") or ""), r.get("stopped_by"))


def nohup(w):
    job, run_dir = folder(w, "nohup", train=dict(ENDLESS, steps=600))
    p = subprocess.Popen(["env", "--ignore-signal=HUP", PROGRAM, "run", job, "--dir", str(run_dir)], cwd=ROOT, env=environment(paced(lane_ms=1)), stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
    signal_all(run_dir, signal.SIGHUP)
    code = p.wait(timeout=60)
    test("under nohup SIGHUP to every process changes nothing", code == 0 and report(run_dir).get("status") == "completed", f"{code} {report(run_dir)}")


def long_steps(w):
    """The open step takes a minute: what is committed is saved without it, also where the process that computes holds the shard."""
    for name, sites in (("one site", one_site(1)), ("two sites", two_sites(1, 1))):
        job, run_dir = folder(w, f"long-{len(sites)}", sites=sites)
        p = start(job, run_dir, "--worker", str(driver("own_trainer")), OWN_TRAINER_LONG_STEP="30")
        wait_for(lambda: step_of(run_dir) == 30, story=run_dir)
        time.sleep(0.3)
        p.send_signal(signal.SIGHUP)
        r = saved(f"SIGHUP in the middle of a long step, {name}", run_dir, p, 129, 30, 10)
        test("and the open step is given up", r.get("steps") == 30, r)


def mpirun(w):
    """mpirun ends its ranks, which hold the shards, a second after it was told to end: the run is saved all the same."""
    if not shutil.which("mpirun"):
        skip("SIGTERM to mpirun", "no mpirun (apt-get install openmpi-bin)")
        return
    if not any(ROOT.glob("build/*/plugins/viaduct-mpi.so")):
        skip("SIGTERM to mpirun", "no MPI plugin was built")
        return
    job, run_dir = folder(w, "mpi", sites=[{"name": "onprem", "via": "mpirun", "ranks": 2, "ps_shards": 0}])
    env = environment(paced(), OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1", OMPI_MCA_rmaps_base_oversubscribe="1")
    p = subprocess.Popen(["mpirun", "-n", "2", PROGRAM, "run", job, "--dir", str(run_dir)], cwd=ROOT, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_for(lambda: step_of(run_dir) >= 50, story=run_dir)
    p.terminate()
    p.wait(timeout=60)
    wait_for(lambda: not processes(run_dir), 30, story=run_dir)
    r = report(run_dir)
    test("SIGTERM to mpirun: everything that was trained is saved", r.get("status") == "stopped" and r.get("checkpoint") and r["checkpoint"]["step"] == r["steps"] >= 50
         and not processes(run_dir), f"{r}\n{logs(run_dir)}")


# ---- what a parent leaves behind ----
HOSTILE = """
import os, resource, signal, sys
for s in range(1, 65):
    if s not in (signal.SIGKILL, signal.SIGSTOP, 32, 33):
        if s not in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            signal.signal(s, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, range(1, 65))
resource.setrlimit(resource.RLIMIT_NOFILE, (48, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.umask(0o300)
os.set_inheritable(os.open("/dev/null", os.O_RDONLY), True)
os.close(0)
os.execv(sys.argv[1], sys.argv[1:])
"""


def hostile(*words):
    """A parent that ignores and blocks signals (SIGCHLD first of all), has few files, a strange umask and no stdin."""
    return [sys.executable, "-c", HOSTILE, *map(str, words)]


def inherited(w):
    job, run_dir = folder(w, "inherited", train=SHORT, sites=two_sites(1, 1))
    result = subprocess.run(hostile(PROGRAM, "run", job, "--dir", run_dir), cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=60)
    r = report(run_dir)
    test("a parent that ignores SIGCHLD, blocks signals and closes stdin: exit 0, no restart, the checkpoint reported",
         result.returncode == 0 and r.get("status") == "completed" and r.get("restarts") == [] and r.get("checkpoint"), f"{result.returncode} {r}\n{result.stderr[-900:]}")


def given(w):
    """What a program that is not ours gets: here a trainer of somebody else, which is this script's own look at itself."""
    job, run_dir = folder(w, "given")
    seen = Path(w) / "seen"
    trainer = Path(w) / "trainer.sh"
    trainer.write_text(f"#!/bin/sh\ngrep -E 'Sig(Blk|Ign)' /proc/self/status >{seen}.new\nls -l /proc/self/fd >>{seen}.new\nmv {seen}.new {seen}\nexec {driver('own_trainer')}\n")
    trainer.chmod(0o755)
    p = subprocess.Popen(hostile(PROGRAM, "run", job, "--dir", run_dir, "--worker", trainer), cwd=ROOT, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    wait_for(seen.exists)
    text = seen.read_text() if seen.exists() else ""
    ignored = [line.split()[1] for line in text.splitlines() if line.startswith("Sig")]
    files = [line.split(" -> ")[1] for line in text.splitlines() if " -> " in line and "/proc/" not in line]
    test("a trainer of one's own starts with every signal at its default, and none blocked", len(ignored) == 2 and all(int(v, 16) & ~LIBC_SIGNALS == 0 for v in ignored), text)
    test("and with no descriptor but its three and the run's lock", len(files) == 4 and files[3].endswith("/state/lock"), text)
    wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
    signal_all(run_dir, signal.SIGTERM)
    saved("SIGTERM to every process, a trainer of one's own", run_dir, p, 143, 20)


def lost_status(w):
    """The words of a program that failed, not those about its empty answer."""
    tools = Path(w) / "bin"
    tools.mkdir()
    fake = tools / "sbatch"
    fake.write_text("#!/bin/sh\necho 'sbatch: error: invalid partition' >&2\nexit 1\n")
    fake.chmod(0o755)
    (tools / "squeue").symlink_to("/bin/true")
    job, run_dir = folder(w, "submit", sites=[{"name": "a", "via": "slurm", "ranks": 1, "partition": "x", "time": "30m"}])
    result = subprocess.run(hostile(PROGRAM, "submit", job, "--dir", run_dir), cwd=ROOT, env=environment(PATH=f"{tools}:{os.environ['PATH']}"), capture_output=True, text=True, timeout=30)
    test("a parent that ignores SIGCHLD: a command of Slurm that fails is seen to fail", result.returncode != 0 and "invalid partition" in result.stderr, result.stderr)


def visitor(w):
    """`viaduct join`: two signals at once leave, whatever the parent ignores; a drain ends it."""
    port = free_ports(1)[0]
    address = f"127.0.0.1:{port}"
    job, run_dir = folder(w, "home", sites=[{"name": "home", "via": "local", "ranks": 1}, {"name": "edge", "via": "join"}], coordinator={"listen": address, "address": address})
    p = start(job, run_dir, failpoint=paced())
    wait_for(lambda: step_of(run_dir) >= 10, story=run_dir)
    for how in ("drain", "signals", "everyone"):
        there = Path(w) / "edge"
        q = subprocess.Popen(hostile(PROGRAM, "join", address, "--site", "edge", "--token", run_dir / "state/tokens/edge.token", "--dir", there), cwd=ROOT, env=environment(),
                             stderr=subprocess.PIPE, text=True)
        count = len(events(run_dir, "site works"))
        works = wait_for(lambda: len(events(run_dir, "site works")) > count, 30, story=run_dir)
        if how == "drain":
            viaduct("drain", run_dir, "--site", "edge")
        elif how == "signals":
            q.send_signal(signal.SIGINT)
            q.send_signal(signal.SIGTERM)
        else:
            signal_all(there, signal.SIGTERM)
            q.send_signal(signal.SIGTERM)
        try:
            _, err = q.communicate(timeout=30)
        except subprocess.TimeoutExpired:
            q.kill()
            _, err = q.communicate()
        left = events(run_dir, "site left")
        test(f"a site that joined leaves in good order ({how}): exit 0, nothing lives on", works and q.returncode == 0 and not processes(there) and left
             and "drained on request" in left[-1]["text"], f"{works} {q.returncode} {err} {left} {processes(there)}")
        test(f"and it has said that it works ({how})", "site edge of job" in err and "this machine has joined as site" in err, err)
    p.send_signal(signal.SIGINT)
    saved("the run goes on, and stops when it is told", run_dir, p, 130, 10)
    q = subprocess.Popen([PROGRAM, "join", address, "--site", "edge", "--token", run_dir / "state/tokens/edge.token", "--dir", there], cwd=ROOT, env=environment(),
                         stderr=subprocess.PIPE, text=True)
    first = q.stderr.readline()
    q.send_signal(signal.SIGINT)
    _, err = q.communicate(timeout=30)
    test("a site that comes back when the run is over says that nobody answers, not that it works", f"no coordinator answers at {address}; trying again for 10 minutes" in first
         and "this machine has joined as site" not in err, first + err)


def traced(w):
    """Under a tracer a process is gone for its parent before its exit status can be had."""
    job, run_dir = folder(w, "traced", train=SHORT, sites=two_sites(1, 1))
    p = subprocess.run([driver("tracer"), PROGRAM, "run", job, "--dir", run_dir], cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=90)
    if p.returncode == 77:
        skip("a run under a tracer", p.stderr.strip())
        return
    r = report(run_dir)
    test("a run under a tracer that is slow to let go: exit 0, no restart", p.returncode == 0 and r.get("status") == "completed" and r.get("restarts") == [] and r.get("checkpoint"),
         f"{p.returncode} {r}\n{p.stderr[-900:]}")


# ---- what a person does to a living run ----
def second_start(w):
    """A run that trains is not waited for; a folder without a run gets no advice to resume."""
    job, run_dir = folder(w, "second")
    p = start(job, run_dir, failpoint=paced())
    wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
    for more in ([], ["--resume"]):
        begin = time.time()
        r = run(job, run_dir, *more)
        took = time.time() - begin
        test(f"a second start {' '.join(more)}: refused at once, with the commands that watch and stop the run", r.returncode == 6 and took < 10 and
             f"{run_dir} is training now; watch it with `viaduct top {run_dir}`, or stop it with `viaduct stop {run_dir}`" in r.stderr, f"{took:.1f} s {r.returncode} {r.stderr}")
    test("and the first one trains on", p.poll() is None)
    p.send_signal(signal.SIGTERM)
    r = run(job, run_dir, "--resume", f"train.steps={step_of(run_dir) + 500}")
    test("a resume waits for a run that was told to stop", r.returncode == 0, f"{r.returncode} {r.stderr[-900:]}")
    p.communicate(timeout=60)
    notes = Path(w) / "notes"
    notes.mkdir()
    (notes / "notes.txt").write_text("mine")
    r = run(job, notes)
    test("a folder of notes: no advice to resume", r.returncode == 6 and "contains no run" in r.stderr and "--resume" not in r.stderr, r.stderr)


def suspended(w):
    """Ctrl-Z stops only `viaduct run`: the run trains on, and could not end."""
    job, run_dir = folder(w, "suspended")
    p = start(job, run_dir, failpoint=paced())
    wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
    p.send_signal(signal.SIGSTOP)         # a session without a shell ignores SIGTSTP
    said = f"`viaduct run` (process {p.pid}) is suspended"
    wait_for(lambda: said in viaduct("status", run_dir).stdout, 5)
    status, json_status = viaduct("status", run_dir), viaduct("status", run_dir, "--json")
    test("status of a suspended run says so, and what continues it", said in status.stdout and f"kill -CONT {p.pid}" in status.stdout, status.stdout + status.stderr)
    test("status --json stays JSON", json.loads(json_status.stdout) and said in json_status.stderr, json_status.stdout + json_status.stderr)
    begin = time.time()
    r = run(job, run_dir, "--resume")
    test("a resume is refused at once, and says the same", r.returncode == 6 and f"kill -CONT {p.pid}" in r.stderr and time.time() - begin < 10, f"{r.returncode} {r.stderr}")
    r = viaduct("stop", run_dir)
    test("stop continues it, so that it can end", r.returncode == 0 and "SIGCONT" in r.stderr and "stopped" in r.stderr, f"{r.returncode} {r.stderr}")
    ends = wait_for(lambda: p.poll() is not None, 20, story=lambda: processes(run_dir))
    test("and nothing lives on", ends and not processes(run_dir), processes(run_dir))
    p = start(job, run_dir, "--resume", f"train.steps={step_of(run_dir) + 300}", failpoint=paced())
    wait_for(lambda: events(run_dir, "resumed") or report(run_dir).get("status") == "running", story=run_dir)
    p.send_signal(signal.SIGSTOP)
    wait_for(lambda: report(run_dir).get("status") == "completed", story=run_dir)
    r = wait_for(lambda: (s := viaduct("status", run_dir).stdout) and "completed" in s and s, 20, 0.2, story=lambda: viaduct("status", run_dir).stdout)
    test("a run that completes meanwhile: status says both", r and f"kill -CONT {p.pid}" in r, viaduct("status", run_dir).stdout)
    p.send_signal(signal.SIGCONT)
    test("and it ends once it is continued", p.wait(timeout=30) == 0)


def deleted(w):
    for how, act in (("deleted", lambda d: shutil.rmtree(d, ignore_errors=True)), ("moved", lambda d: d.rename(f"{d}-moved"))):
        job, run_dir = folder(w, how, checkpoint={"every": "100 steps"})
        p = start(job, run_dir, failpoint=paced())
        wait_for(lambda d=run_dir: step_of(d) >= 20, story=run_dir)
        begin = time.time()
        act(run_dir)
        try:
            _, err = p.communicate(timeout=30)
        except subprocess.TimeoutExpired:
            p.kill()
            _, err = p.communicate()
        test(f"a run directory that is {how}: the run ends within seconds with code 3, says so, and advises no resume", p.returncode == 3 and time.time() - begin < 15 and
             f"the run directory {run_dir} is missing" in err and "--resume" not in err and not processes(run_dir), f"{time.time() - begin:.1f} s {p.returncode} {processes(run_dir)}\n{err}")


# ---- a coordinator that dies over its last words ----
def killed_at_the_end(w):
    for last, train, stops in (("completed", SHORT, False), ("stopped", ENDLESS, True)):
        job, run_dir = folder(w, f"last-{last}", train=train)
        p = start(job, run_dir, failpoint="coordinator-start:stop")      # it may be gone before a search finds it
        coordinator = wait_for(lambda: paused_pids(run_dir, "coordinator"), story=run_dir)
        os.kill(coordinator[0], signal.SIGCONT)
        if stops:
            wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
            p.send_signal(signal.SIGINT)
        killed = wait_for(lambda: events(run_dir, last), 60, 0.0005, story=run_dir)
        with contextlib.suppress(ProcessLookupError):     # it was quicker
            os.kill(coordinator[0], signal.SIGKILL)
        _, err = p.communicate(timeout=60)
        r = report(run_dir)
        test(f"a coordinator killed at the event `{last}`: the report still has the checkpoint", r.get("status") == last and r.get("checkpoint")
             and r["checkpoint"]["step"] == r["steps"] and r["checkpoint"]["verified_sites"] == ["onprem"], f"{killed} {r}\n{err[-900:]}")


SCENARIOS = [visitor, to_everyone, two_at_once, long_steps, again_later, mpirun, closed_terminal, nohup, inherited, given, lost_status, traced, killed_at_the_end, second_start, suspended, deleted]

with workspace() as directory, ThreadPoolExecutor(4) as pool:   # they mostly wait
    for done in [pool.submit(scenario, directory) for scenario in SCENARIOS if len(sys.argv) < 2 or scenario.__name__ in sys.argv[1:]]:
        done.result()
finish()
