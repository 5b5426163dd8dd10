"""Hosts that are not as usual: /tmp is swept, read-only, hidden or somebody else's; /dev/shm is small; runs were killed; there is IPv6 only; the host's name leads
to 127.0.1.1. Words choose scenarios: swept folders memory names slurm."""
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import slurm_cluster
from harness import (PROGRAM, ROOT, complete, driver, environment, events, finish, kill_all, logs, one_site, paced, processes, report, run, skip, spec, start, step_of, test, viaduct, wait_for,
                     workspace)
from hide import hide
from net import Switch, inside, reason_not

TRAIN = {"steps": 40, "batch": 32, "lanes": 2, "seed": 7, "deterministic": True, "optimizer": {"name": "sgd", "lr": 0.05}}
MANY = dict(TRAIN, steps=1_000_000)
SLOW = paced(lane_ms=25)
MODEL = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": 16}


def small(folder, **top):
    folder.mkdir()
    keys = {"train": TRAIN, "model": MODEL, "sites": one_site(1), "export": None, "checkpoint": {"every": "20 steps"}}
    return spec(folder, images=1000, evaluate=200, **{**keys, **top}), folder / "run"


def job_id(run_dir):
    return (run_dir / "state/job").read_text().strip()


def mounts():
    """Why there is no mount namespace of our own; None when there is."""
    return None if subprocess.run(["unshare", "-m", "true"], capture_output=True).returncode == 0 else "no mount namespaces: run it as root"


def with_mounts(prepare, *words, **env):
    """The program after `prepare`, which only it sees."""
    return subprocess.run(["unshare", "-m", "bash", "-ec", f'{prepare}\nexec "$@"', "bash", PROGRAM, *map(str, words)], capture_output=True, text=True, timeout=120,
                          env=environment(**env), cwd=ROOT)


def stopped(p, run_dir):
    _, err = p.communicate(timeout=60)
    r = report(run_dir)
    return r.get("status") == "stopped" and (r.get("checkpoint") or {}).get("step", 0) > 0, f"{r}\n{err[-800:]}"


# ---- /tmp ----
def swept(w):
    job, run_dir = small(w / "swept", train=MANY)
    p = start(job, run_dir, failpoint=SLOW)
    wait_for(lambda: step_of(run_dir) > 5, story=run_dir)
    sockets = Path(f"/tmp/viaduct-{os.geteuid()}") / job_id(run_dir)[:12]
    had = sorted(f.name for f in sockets.iterdir())
    for f in sockets.iterdir():
        f.unlink()
    sockets.rmdir()
    r = viaduct("status", run_dir)
    test("a cleaner of /tmp removes the sockets: status finds the run", r.returncode == 0 and r.stdout.startswith("running"), r.stdout + r.stderr)
    test("its processes make them again", bool(wait_for(lambda: sockets.exists() and sorted(f.name for f in sockets.iterdir()) == had, 10, story=lambda: had)))
    before = step_of(run_dir)
    os.kill(processes(run_dir, "worker")[0][0], signal.SIGKILL)
    wait_for(lambda: step_of(run_dir) > before + 20, story=run_dir)
    time.sleep(11)                    # a rank that does not find its agent ends after 10 s
    died = len(report(run_dir).get("restarts", []))
    test("a rank that is started after that finds its agent and stays", died == 1 and step_of(run_dir) > before + 20, f"{died} {events(run_dir)[-5:]}")
    if why := mounts():
        viaduct("stop", run_dir)
        p.communicate(timeout=60)
        return skip("a run whose sockets cannot be seen", why)
    # In another container, or under systemd's PrivateTmp, nobody sees the sockets.
    hidden = hide("/tmp", keep=[run_dir])
    r = with_mounts(hidden, "status", run_dir)
    test("from where its sockets cannot be seen, status reads its files", r.returncode == 0 and "running  step" in r.stdout and "does not answer" in r.stdout, r.stdout + r.stderr)
    r = with_mounts(hidden, "top", run_dir, "--once")
    test("... and top does not call it interrupted", "running" in r.stdout and "interrupted" not in r.stdout and "of 1000000" in r.stdout, r.stdout + r.stderr)
    r = with_mounts(hidden, "stop", run_dir)
    ok, story = stopped(p, run_dir)
    test("... and stop saves and ends it by a signal", r.returncode == 0 and "SIGTERM" in r.stderr and ok, r.stderr + story)


def folders(w):
    if why := mounts():
        return skip("a /tmp that cannot be used", why)
    uid = os.geteuid()
    keep = hide("/tmp", "mode=1777,nr_inodes=100", [w]) + "; "
    for name, prepare, env in (
            ("another user has made the folder", f"mkdir /tmp/viaduct-{uid}; chown 12001 /tmp/viaduct-{uid}", {}),
            ("/tmp is read-only", "mount -o remount,ro /tmp", {"TMPDIR": "/tmp/" + 90 * "x", "XDG_RUNTIME_DIR": "/dev/shm"}),
            ("/tmp has no room", "while mkdir /tmp/$((++i)) 2>/dev/null; do :; done", {"TMPDIR": "/dev/shm"})):
        job, run_dir = small(w / name.replace(" ", "-").replace("/", ""))
        r = with_mounts(keep + prepare, "run", job, "--dir", run_dir, **env)
        wrong = complete(run_dir, r)
        test(f"{name}: the run has its sockets elsewhere", not wrong, wrong)
    everywhere = "; ".join(f"{hide(d, keep=[w])}; mount -o remount,ro {d}" for d in ("/tmp", "/run", "/dev/shm", "/var/tmp"))
    job, run_dir = small(w / ("a-long-name-" * 8))
    r = with_mounts(everywhere, "run", job, "--dir", run_dir, TMPDIR="", XDG_RUNTIME_DIR="")
    test("no folder at all: one error before the first step, with the remedy", r.returncode == 3 and "set XDG_RUNTIME_DIR or TMPDIR" in r.stderr and len(r.stderr.splitlines()) == 1, r.stderr)
    r = with_mounts(everywhere, "doctor", "--json", TMPDIR="", XDG_RUNTIME_DIR="")
    found = [c for c in json.loads(r.stdout)["checks"] if c["name"] == "sockets"]
    test("doctor says it too", r.returncode == 1 and found and found[0]["state"] == "missing" and "Read-only" in found[0]["found"], found)


# ---- shared memory ----
def segments(*run_dirs):
    return [f.name for f in Path("/dev/shm").iterdir() if any(job_id(d) in f.name for d in run_dirs)]


def memory(w):
    job, run_dir = small(w / "killed", train=MANY)
    other_job, other = small(w / "lives", train=MANY)
    runs = [start(job, run_dir, failpoint=SLOW), start(other_job, other, failpoint=SLOW)]
    wait_for(lambda: min(step_of(run_dir), step_of(other)) > 5, story=run_dir)
    had = segments(run_dir)
    for _ in range(2):
        runs[0].kill()
        kill_all(run_dir)
    runs[0].communicate()
    lives = segments(other)
    r = viaduct("status", other)
    test("the shared memory of a killed run goes with the next command of this user", had and not segments(run_dir), f"{had} {segments(run_dir)} {r}")
    if mounts() is None:                  # where the other run's processes have no number
        subprocess.run(["unshare", "-mpf", "--mount-proc", PROGRAM, "stop", str(run_dir)], capture_output=True, timeout=60, cwd=ROOT)
    test("... and that of a run that lives stays, also when its processes cannot be seen", len(lives) > 1 and segments(other) == lives, f"{lives} {segments(other)}")
    viaduct("stop", other)
    runs[1].communicate(timeout=60)
    test("a run that ends leaves none", not segments(other), segments(other))
    if why := mounts():
        return skip("/dev/shm of a container", why)
    model = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": 512}
    job, plenty = small(w / "plenty", model=model)
    run(job, plenty)
    tight = w / "tight"
    r = with_mounts(hide("/dev/shm", "size=2m", [w]), "run", job, "--dir", tight)
    wrong = complete(tight, r, report(plenty).get("weights_sha256"))
    test("a /dev/shm that is too small: said before the first step, the run goes on elsewhere with the same weights",
         not wrong and "--shm-size" in r.stderr.split("plan of")[0], wrong or r.stderr)
    r = with_mounts("; ".join(hide(d, "size=2m,mode=1777", [w]) for d in ("/dev/shm", "/tmp")), "run", job,
                    "--dir", w / "none")
    test("no room anywhere: an error before the first step, with the remedy", r.returncode == 3 and "--shm-size" in r.stderr and not events(w / "none"), r.stderr)


def own_trainer(w):
    """Its weights take 5 MB. The sums of two ranks need three times that, and their optional RAM copies six times."""
    if why := mounts():
        return skip("/dev/shm and a trainer of the user", why)
    sizes = {"LARGE_LAYERS": "1", "LARGE_WIDTH": "128", "LARGE_VOCABULARY": "8600", "LARGE_CONTEXT": "64"}
    job, plenty = small(w / "trainer", sites=one_site(2), train=dict(TRAIN, steps=4, optimizer={"name": "adamw", "lr": 0.01}))
    run(job, plenty, "--worker", driver("large_trainer"), **sizes)
    for megabytes, copies in ((17, False), (33, False), (48, True)):
        run_dir = w / f"trainer-{megabytes}"
        r = with_mounts(hide("/dev/shm", f"size={megabytes}m", [w]), "run", job, "--dir", run_dir, "--worker", driver("large_trainer"), **sizes)
        wrong = complete(run_dir, r, report(plenty)["weights_sha256"])
        warned = any("cannot keep a copy" in f.read_text() for f in run_dir.glob("log/worker-*"))
        test(f"{megabytes} MB of /dev/shm: the run completes {'with RAM copies' if copies else 'and warns that it has no RAM copies'}", not wrong and warned != copies, wrong or logs(run_dir))


# ---- names and addresses ----
def joined(w, name, where, coordinator, home):
    """A site joins from another host, over IPv6 only; each host knows `trainer1` by its own /etc/hosts."""
    folder = w / name
    sites = [{"name": "home", "via": "local", "ranks": 1, "ps_shards": 1, **home}, {"name": "edge", "via": "join", "ranks": 1, "ps_shards": 1}]
    job, run_dir = small(folder, train=MANY, sites=sites, coordinator=coordinator)
    hosts = [folder / "hosts-home", folder / "hosts-edge"]
    hosts[0].write_text("127.0.0.1 localhost\n127.0.1.1 trainer1\n")
    hosts[1].write_text(f"127.0.0.1 localhost\n{where[0][1]} trainer1\n")

    def on(i, *words):
        return inside(where[i][0], "unshare", "-m", "sh", "-ec", f'mount --bind "{hosts[i]}" /etc/hosts; exec "$@"', "sh", PROGRAM, *words)
    p = subprocess.Popen(on(0, "run", job, "--dir", run_dir), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment(SLOW), cwd=ROOT, start_new_session=True)
    token = run_dir / "state/tokens/edge.token"
    wait_for(lambda: step_of(run_dir) > 3, running=[p], story=run_dir)
    address = coordinator.get("address") or f"{home['door']}/coordinator.{job_id(run_dir)}"
    edge = subprocess.Popen(on(1, "join", address, "--site", "edge", "--token", token, "--dir", folder / "edge"), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
                            env=environment(), cwd=ROOT, start_new_session=True)
    up = wait_for(lambda: events(run_dir, "site joined"), 30, running=[p, edge], story=run_dir) and edge.poll() is None
    test(f"{name}: a machine joins", bool(up), logs(run_dir))
    with contextlib.suppress(subprocess.TimeoutExpired):
        viaduct("stop", run_dir)
    for process in (p, edge):
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=30)
    kill_all(run_dir)
    kill_all(folder / "edge")


def names(w):
    if why := reason_not() or mounts():
        return skip("hosts with IPv6 only", why)
    if not Path("/proc/net/if_inet6").exists():
        return skip("hosts with IPv6 only", "this kernel has no IPv6")
    with Switch(2, six=True) as net:
        joined(w, "IPv6 only, listening at 0.0.0.0 as init writes it", net.hosts, {"listen": "0.0.0.0:7000", "address": f"[{net.hosts[0][1]}]:7000"}, {})
        joined(w, "a host whose name leads to 127.0.1.1 there", net.hosts, {"listen": "trainer1:7001", "address": "trainer1:7001"}, {})
        joined(w, "the same name at a door", net.hosts, {"door": "home"}, {"door": "trainer1:7443"})
    job, run_dir = small(w / "elsewhere", coordinator={"listen": "192.0.2.1:7002"})
    r = run(job, run_dir)
    test("an address of another host: the error names it and what to write", r.returncode == 2 and "192.0.2.1:7002" in r.stderr and "0.0.0.0:7002" in r.stderr, r.stderr)


def slurm(w):
    """Nodes with IPv6 addresses only, and a spec that says nothing of addresses."""
    if why := slurm_cluster.why_not() or reason_not():
        return skip("a Slurm cluster with IPv6 only", why)
    job, run_dir = small(w / "slurm", coordinator=None, sites=[{"name": "a", "via": "slurm", "nodes": 2, "ranks": 2, "partition": "a", "time": "30m"}])
    with Switch(2, six=True) as net:
        cluster = slurm_cluster.Cluster(w / "cluster", ["a1", "a2"], {"a": (["a1", "a2"], "Default=YES")}, dict(zip(("a1", "a2"), net.hosts)))
        try:
            up = wait_for(lambda: cluster.idle_nodes() == 2, 60, 0.3, story=cluster.logs)
            r = cluster.command(PROGRAM, "submit", job, "--dir", run_dir)
            wait_for(lambda: report(run_dir).get("status") in ("completed", "failed", "stopped"), 60, 0.2, story=lambda: r.stderr + logs(run_dir) + cluster.logs())
            wrong = complete(run_dir, r)
            test("a site on two Slurm nodes with IPv6 only", up and not wrong, wrong + cluster.logs())
        finally:
            cluster.stop()


SCENARIOS = {f.__name__: f for f in (swept, folders, memory, own_trainer, names, slurm)}
with workspace() as w:
    for word in sys.argv[1:] or SCENARIOS:
        SCENARIOS[word](Path(w))
finish()
