"""Runs on file systems that lack something: hard links, locks, fallocate, syncs of folders, modes. Each lack is played by tests/e2e/lacking.c; ext2 and exFAT are
mounted for real where that is possible. Arguments: names of scenarios, default all."""
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from harness import (PROGRAM, ROOT, complete, environment, events, finish, kill_all, logs, one_site,
                     paced, processes, report, run, skip, spec, start, step_of, test, viaduct,
                     wait_for, workspace)
from hide import hide

STEPS = 40
CKPT = {"every": "20 steps", "keep": 3}


def job_in(w, **top):
    keys = {"model": {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": 16}, "sites": one_site(1), "export": None, "checkpoint": CKPT,
            "train": {"steps": STEPS, "batch": 64, "lanes": 8, "seed": 7, "deterministic": True, "optimizer": {"name": "adamw", "lr": 0.01}}}
    return spec(w, images=2000, evaluate=200, **{**keys, **top})


def shim(w):
    """tests/e2e/lacking.c as a library."""
    out = Path(w) / "lacking.so"
    if not out.exists():
        subprocess.run([os.environ.get("CC", "cc"), "-O1", "-shared", "-fPIC", "-o", str(out), str(ROOT / "tests/e2e/lacking.c")], check=True)
    return str(out)


def lacking(w, what):
    return {"LD_PRELOAD": shim(w), "LACKS": what}


def ended_by(p, signo=signal.SIGINT, timeout=60):
    p.send_signal(signo)
    _, error = p.communicate(timeout=timeout)
    return error


def coordinator_dies(run_dir, p, env):
    """Kills the coordinator of a run that goes on without end; whether another one came back, and how the run ended."""
    wait_for(lambda: step_of(run_dir) > 30, story=run_dir)
    for pid, _ in processes(run_dir, "coordinator"):
        os.kill(pid, signal.SIGKILL)
    back = wait_for(lambda: events(run_dir, "restarted"), story=run_dir)
    at = step_of(run_dir)
    moves = back and wait_for(lambda: step_of(run_dir) > at + 5, story=run_dir)
    stopped = viaduct("stop", run_dir, env=environment(**env))
    p.communicate(timeout=60)
    return bool(moves) and stopped.returncode == 0 and p.returncode == 0 and report(run_dir)["steps"] > 30


def lacks_one_thing(w):
    """Ways around: the run completes, and can be resumed."""
    job = job_in(w)
    weights = None
    for what in ("", "link", "link,noreplace", "flock", "locks", "dirsync"):
        env = lacking(w, what)
        d = Path(w) / f"lacks-{what.replace(',', '-') or 'nothing'}"
        result = run(job, d, **env)
        weights = weights or report(d).get("weights_sha256")
        wrong = complete(d, result, weights)
        found = sorted(p.parent.name for p in d.glob("ckpt/*/*/manifest.json"))
        test(f"without {what or 'a lack'}: completes with its checkpoints", not wrong and found == ["step-00000020", "step-00000040"], f"{wrong} {found}")
        if not what:
            continue
        status = viaduct("status", d, env=environment(**env))
        test(f"without {what}: status says that it is over", status.returncode == 0 and "completed" in status.stdout, f"{status.stdout} {status.stderr}")
        result = run(job, d, "--resume", f"train.steps={STEPS + 20}", **env)
        test(f"without {what}: resumes", result.returncode == 0 and report(d).get("steps") == STEPS + 20, result.stderr[-800:])


def coordinator_without_locks(w):
    job = job_in(w)
    for what in ("locks", "flock,locks"):
        env, d = lacking(w, what), Path(w) / f"restart-{what}"
        ok = coordinator_dies(d, start(job, d, "train.steps=1000000", failpoint=paced(), **env), env)
        test(f"without {what}: a killed coordinator comes back", ok, logs(d))


def refused_before_the_first_step(w):
    job, d = job_in(w), Path(w) / "refused"
    result = run(job, d, **lacking(w, "rename"))
    test("a file system that cannot replace files is refused before the first step", result.returncode == 3 and "cannot replace a file that is open" in result.stderr and
         "file system (" in result.stderr and str(d) in result.stderr and "Choose" in result.stderr and not d.exists(), result.stderr)
    result = run(job, d, **lacking(w, "modes"))
    test("one without modes is used, with a warning", result.returncode == 0 and "without modes" in result.stderr, result.stderr[-800:])


def second_start(w):
    """Locks that keep nobody out: the second start is refused, and the first one trains on."""
    job = job_in(w)
    for what in ("yesflock", "flock"):
        d, env = Path(w) / f"twice-{what}", lacking(w, what)
        first = start(job, d, "train.steps=1000000", failpoint=paced(), **env)
        wait_for(lambda d=d: step_of(d) > 5, story=d)
        second = run(job, d, "--resume", "train.steps=1000000", **env)
        at = step_of(d)
        moves = wait_for(lambda d=d, at=at: step_of(d) > at + 5, story=d)
        test(f"{what}: a second start is refused with exit code 6", second.returncode == 6 and "is training now" in second.stderr, f"{second.returncode} {second.stderr}")
        test(f"{what}: the first one trains on", moves and first.poll() is None and not events(d, "restarted"), logs(d))
        first.kill()                                   # and what it leaves is ended by the next start
        first.wait()
        again = run(job, d, "--resume", f"train.steps={step_of(d) + 500}", **env)
        test(f"{what}: after its death a start resumes", again.returncode == 0, again.stderr[-800:])


def containers(w):
    """Two containers with one host name and one run directory, whose locks do not reach each other."""
    inside = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation", "private", "sh", "-c",
              hide("/dev/shm", keep=[w]) + '; mkdir -p "$0" && mount -t tmpfs -o mode=700 tmpfs "$0" && exec "$@"', f"/tmp/viaduct-{os.getuid()}"]
    if subprocess.run([*inside, "true"], capture_output=True).returncode != 0:
        skip("two containers with one host name", "no namespaces here")
        return
    job, d, env = job_in(w), Path(w) / "containers", environment(paced(), **lacking(w, "yesflock"))
    words = [*inside, PROGRAM, "run", job, "--dir", str(d), "train.steps=1000000"]
    first = subprocess.Popen(words, env=env, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)
    wait_for(lambda: step_of(d) > 5, story=d)
    second = subprocess.run([*words, "--resume"], env=env, cwd=ROOT, capture_output=True, text=True, timeout=90)
    at = step_of(d)
    moves = wait_for(lambda: step_of(d) > at + 5, story=lambda: f"{second.returncode} {second.stderr[-800:]} {logs(d)}")
    test("two containers with one host name: the second start is refused, the first trains on", second.returncode == 6 and "is in use" in second.stderr and moves and
         first.poll() is None, f"{second.returncode} {second.stderr[-800:]} {logs(d)}")
    first.kill()
    first.wait()


def registry(w):
    job = job_in(w, export={"to": ["onnx"]})
    env, d, models = lacking(w, "locks"), Path(w) / "exported", Path(w) / "models"
    run(job, d)
    result = viaduct("models", "register", d, "--registry", models, env=environment(**env))
    test("a registry without locks takes a version", result.returncode == 0 and "version 1" in result.stdout, f"{result.stdout} {result.stderr}")
    test("and leaves no lock", not (models / "registry.db.lock").exists())
    (models / "registry.db.lock").mkdir()              # a process that was killed
    p = subprocess.Popen([PROGRAM, "models", "ls", "--registry", str(models)], env=environment(**env), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    time.sleep(0.5)
    waits = p.poll() is None
    (models / "registry.db.lock").rmdir()
    out, error = p.communicate(timeout=60)
    test("a lock that is held is waited for", waits and p.returncode == 0 and "small" in out, f"{out} {error}")


@contextlib.contextmanager
def mounted(w, name, make, size="400M"):
    """A file system in a file; yields its folder, or None with a reason told."""
    image, folder = Path(w) / f"{name}.img", Path(w) / name
    folder.mkdir()
    subprocess.run(["truncate", "-s", size, image], check=True)
    device = None
    try:
        if not shutil.which(make[0]) or subprocess.run([*make, image], capture_output=True).returncode != 0:
            yield None
            return
        if name == "exfat":                            # by FUSE: the kernel's own knows RENAME_NOREPLACE
            device = subprocess.run(["losetup", "-f", "--show", image], capture_output=True, text=True).stdout.strip()
            mount = ["mount.exfat-fuse", device, folder]
        else:
            mount = ["mount", "-o", "loop", image, folder]
        good = shutil.which(mount[0]) and (name != "exfat" or device) and subprocess.run(mount, capture_output=True).returncode == 0
        yield folder if good else None
    finally:
        kill_all(folder / "r")
        subprocess.run(["umount", "-l", folder], capture_output=True)
        if device:
            subprocess.run(["losetup", "-d", device], capture_output=True)


def real_ones(w):
    job = job_in(w)
    with mounted(w, "ext2", ["mkfs.ext2", "-q"]) as m:
        if m:
            ok = coordinator_dies(m / "r", start(job, m / "r", "train.steps=1000000", failpoint=paced()), {})
            test("ext2, without fallocate: a killed coordinator comes back", ok, logs(m / "r"))
        else:
            skip("ext2, without fallocate: a killed coordinator comes back", "an ext2 image cannot be made and mounted here")
    with mounted(w, "exfat", ["mkfs.exfat"]) as m:
        if m:
            result = run(job, m / "r")
            found = len(list((m / "r").glob("ckpt/*/*/manifest.json")))
            test("exFAT by FUSE, without links, modes and RENAME_NOREPLACE: completes with its checkpoints", not complete(m / "r", result) and found == 2, complete(m / "r", result))
            test("and warns that others may read the keys", "without modes" in result.stderr and "(fuse)" in result.stderr, result.stderr[:800])
        else:
            installed = shutil.which("mkfs.exfat") and shutil.which("mount.exfat-fuse")
            devices = all(os.access(path, os.W_OK) for path in ("/dev/fuse", "/dev/loop-control"))
            skip("exFAT by FUSE", "exfatprogs or exfat-fuse is not installed" if not installed else
                 "the image cannot be made and mounted" if devices else "no FUSE mounts here")


def slow_stop(w):
    """A wrapper passes on the signal that the terminal also sent, while the run records the first one."""
    d = Path(w) / "slow-stop"
    p = start(job_in(w), d, "train.steps=1000000", "checkpoint.every=1000000 steps", failpoint=paced(), **lacking(w, "speed"))
    wait_for(lambda: step_of(d) >= 20, story=d)
    p.send_signal(signal.SIGINT)
    recording = wait_for(lambda: list(d.glob("state/*stop*")))
    p.send_signal(signal.SIGTERM)
    _, err = p.communicate(timeout=60)
    r = report(d)
    test("a second signal during a slow sync of the first does not end the run unsaved",
         recording and p.returncode == 130 and (r.get("checkpoint") or {}).get("step") == r.get("steps"), f"{p.returncode} {r.get('checkpoint')} {err[-600:]}")


SCENARIOS = (slow_stop, lacks_one_thing, coordinator_without_locks, refused_before_the_first_step, second_start, containers, registry, real_ones)
with workspace() as w:
    for scenario in SCENARIOS:
        if len(sys.argv) < 2 or scenario.__name__ in sys.argv[1:]:
            scenario(w)
finish()
