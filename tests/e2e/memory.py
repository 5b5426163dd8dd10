"""Deaths without progress end the job with the cause, a stop ends, too; out of memory in a container is named. Words choose scenarios: deaths stop container."""
import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from harness import PROGRAM, ROOT, environment, events, finish, report, run, skip, spec, start, test, wait_for, workspace

TINY = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": 16}
LARGE = dict(TINY, hidden=4096)
LIMIT_MB = 150

# Who writes a checkpoint part dies, as if the kernel killed it for its memory.
DEADLY = r"""
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
static int go(const char *path, int flags, int mode)
{
    if (flags & O_CREAT && strstr(path, "/part-"))
        kill(getpid(), SIGKILL);
    return (int)syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
#define OPEN(name) int name(const char *path, int flags, ...) \
    { va_list a; va_start(a, flags); int mode = flags & O_CREAT ? va_arg(a, int) : 0; va_end(a); return go(path, flags, mode); }
OPEN(open)
OPEN(open64)
"""


def deadly(w):
    source, library = Path(w, "deadly.c"), Path(w, "deadly.so")
    source.write_text(DEADLY)
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source], check=True)
    return str(library)


def tiny(w, sites, steps, **more):
    return spec(w, model=TINY, export=None, sites=sites, checkpoint={"every": "20 steps"},
                train={"steps": steps, "batch": 32, "seed": 7, "optimizer": {"name": "sgd", "lr": 0.01}}, **more)


def sites(names):
    return [{"name": name, "via": "local", "ranks": 1} for name in names]


def deaths(w):
    """One site: its shards live in the worker, which goes on from memory. Two: all copies are lost, and the run goes back to its start."""
    library = deadly(w)
    for names, steps in (("a", 100000), ("ab", 60)):
        r = run(tiny(w, sites(names), steps), f"{w}/{names}", timeout=120, LD_PRELOAD=library)
        error = report(f"{w}/{names}").get("error") or ""
        test(f"{len(names)} site(s): a job whose checkpoint writers always die ends with the cause", r.returncode == 3 and "without progress" in error and
             "killed by signal 9" in error, f"code {r.returncode}: {error}\n{r.stderr[-1500:]}")


def stop(w):
    p = start(tiny(w, sites("a"), 100000), f"{w}/r", LD_PRELOAD=deadly(w))
    wait_for(lambda: events(f"{w}/r", "dead"), story=f"{w}/r")
    p.send_signal(signal.SIGINT)
    since = time.time()
    try:
        p.communicate(timeout=60)
    except subprocess.TimeoutExpired:
        p.kill()
    test("a stop ends while every checkpoint writer dies", p.returncode != -signal.SIGKILL, f"after {time.time() - since:.0f} s, code {p.returncode}")


@contextlib.contextmanager
def limited(megabytes):
    """A control group of either version with a memory limit, as a function that a child calls to enter it; None where none can be made."""
    base = Path("/sys/fs/cgroup")
    old = (base / "memory/memory.limit_in_bytes").exists()
    group = base / ("memory" if old else "") / f"viaduct-test-{os.getpid()}"
    limit = "memory.limit_in_bytes" if old else "memory.max"
    try:
        group.mkdir()
        (group / limit).write_text(f"{megabytes << 20}")
    except OSError:
        with contextlib.suppress(OSError):
            group.rmdir()
        yield None
        return
    with contextlib.suppress(OSError):
        (group / ("memory.swappiness" if old else "memory.swap.max")).write_text("0")
    try:
        yield lambda: (group / "cgroup.procs").write_text(str(os.getpid()))
    finally:
        for _ in range(100):
            with contextlib.suppress(OSError):
                group.rmdir()
                break
            time.sleep(0.1)


def container(w):
    job = spec(w, model=LARGE, export=None, sites=sites("a"), train={"steps": 60, "batch": 64, "seed": 7, "optimizer": {"name": "adamw", "lr": 0.01}},
               checkpoint={"every": "5 steps"})
    with limited(LIMIT_MB) as enter:
        if not enter:
            skip("out of memory in a container", "no control group with a memory limit can be made here")
            return

        def inside(*args):
            return subprocess.run([PROGRAM, *args], capture_output=True, text=True, timeout=120, env=environment(), cwd=ROOT, preexec_fn=enter)
        doctor, plan, r = inside("doctor"), inside("plan", job), inside("run", job, "--dir", f"{w}/r")
    test("doctor sees the memory limit of a container", "available to this container" in doctor.stdout, doctor.stdout)
    test("plan says that a run does not fit into it", "does NOT fit: the run needs about" in plan.stdout and f"the limit of this container is {LIMIT_MB} MB" in plan.stdout,
         plan.stdout + plan.stderr)
    error = report(f"{w}/r").get("error") or ""
    test("a run there ends with the limit and the remedy", r.returncode == 3 and f"out of memory: limit {LIMIT_MB} MB of this container" in error and
         "give it more memory" in error, f"code {r.returncode}: {error}\n{r.stderr[-1500:]}")


SCENARIOS = {f.__name__: f for f in (deaths, stop, container)}

for name in sys.argv[1:] or SCENARIOS:
    with workspace() as directory:
        SCENARIOS[name](directory)
finish()
