"""Memory of a run with a large model, by process and moment, for tests/e2e/large.py and own_memory.py."""
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/e2e"))
from harness import driver, processes, report, run, spec   # noqa: E402

SIZES = {"small": (4, 256, 25000, 1024), "medium": (6, 384, 24000, 1024), "gpt2": (12, 768, 50257, 1024)}   # layers, width, vocabulary, context
SITES = [{"name": "a", "via": "local", "ranks": 1, "ps_shards": 1}, {"name": "b", "via": "local", "ranks": 1, "ps_shards": 1}]
STEPS, EVERY = 12, 6


def parameters(layers, width, vocabulary, context):
    return (vocabulary + context + 12 * layers * width + 13 * layers + 2) * width


def private(pid):
    """Bytes of a process that are its own, without what it maps of files and shared memory."""
    try:
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return 1024 * int(line.split()[1])
    except OSError:
        pass
    return 0


def trainers(directory):
    found = []
    for p in Path("/proc").iterdir():
        try:
            if p.name.isdigit() and (p / "comm").read_text().strip() == "large_trainer" and f"VIADUCT_RUN={directory}".encode() in (p / "environ").read_bytes().split(b"\0"):
                found.append(int(p.name))
        except OSError:
            pass
    return found


def shared(directory):
    """Bytes of the run's segments, by site."""
    try:
        job = (Path(directory) / "state/job").read_text().split()[0]
    except (OSError, IndexError):
        return {}
    sizes = {}
    for f in Path("/dev/shm").glob(f"viaduct-{job}-*"):
        try:
            site = f.name[len(f"viaduct-{job}-"):].split("-")[0]
            sizes[site] = sizes.get(site, 0) + 512 * f.stat().st_blocks
        except OSError:
            pass
    return sizes


class Watch(threading.Thread):
    """Looks at all processes of a run until it ends, and keeps the largest values."""

    def __init__(self, directory):
        super().__init__(daemon=True)
        self.directory, self.over = str(directory), False
        self.most = dict.fromkeys(("server", "server_checkpoint", "agent", "rank", "shared", "all"), 0)

    def keep(self, key, value):
        self.most[key] = max(self.most[key], value)

    def look(self):
        found = processes(self.directory)
        saves = any((Path(self.directory) / "ckpt").glob("*/step-*"))
        by_role = {role: [private(pid) for pid, words in found if words[0] == role] for role in ("ps", "agent", "coordinator", "run", "worker")}
        by_role["worker"] += [private(pid) for pid in trainers(self.directory)]
        segments = shared(self.directory)
        self.keep("server_checkpoint" if saves else "server", max(by_role["ps"], default=0))
        self.keep("agent", max(by_role["agent"], default=0))
        self.keep("rank", max(by_role["worker"], default=0))
        self.keep("shared", max(segments.values(), default=0))
        self.keep("all", sum(map(sum, by_role.values())) + sum(segments.values()))

    def run(self):
        while not self.over:
            self.look()
            time.sleep(0.02)


def sizes_of(size):
    return {f"LARGE_{k}": str(v) for k, v in zip(("LAYERS", "WIDTH", "VOCABULARY", "CONTEXT"), SIZES[size])}


def job_in(folder, steps=STEPS, every=EVERY, sites=None):
    return spec(folder, images=100, evaluate=100, export=None, sites=sites or SITES, checkpoint={"every": f"{every} steps", "keep": 1},
                train={"steps": steps, "batch": 16, "lanes": 8, "seed": 7, "deterministic": True, "optimizer": {"name": "adamw", "lr": 0.001}})


def measure(job, directory, size, overrides, timeout=1800):
    """An undisturbed run: its largest values, seconds, hash."""
    watch, began = Watch(directory), time.time()
    watch.start()
    r = run(job, directory, "--worker", str(driver("large_trainer")), *overrides, timeout=timeout, **sizes_of(size))
    watch.over = True
    watch.join()
    if r.returncode != 0:
        sys.exit(r.stderr[-2000:])
    return watch.most, time.time() - began, report(directory)["weights_sha256"]
