"""Memory of a run with a large model, by process and moment; see memory.sh."""
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/e2e"))
from harness import driver, environment, processes, report, run, spec, start, step_of, wait_for, workspace   # noqa: E402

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


def disturbed(job, directory, size, overrides):
    """The same run; a parameter server is killed after the first checkpoint, then the run is stopped and resumed. Its hash, and the largest value of all."""
    watch = Watch(directory)
    watch.start()
    p = start(job, directory, "--worker", str(driver("large_trainer")), *overrides, **sizes_of(size))
    wait_for(lambda: list(Path(directory, "ckpt").glob("*/*/manifest.json")), 1800, running=[p])
    os.kill(processes(str(directory), "ps")[0][0], signal.SIGKILL)
    before = step_of(directory)
    wait_for(lambda: step_of(directory) > before + 1, 900, running=[p], story=directory)
    p.send_signal(signal.SIGINT)
    p.communicate(timeout=900)
    r = run(job, directory, "--resume", "--worker", str(driver("large_trainer")), *overrides, timeout=1800, **sizes_of(size))
    watch.over = True
    watch.join()
    if r.returncode != 0:
        sys.exit(r.stderr[-2000:])
    return report(directory)["weights_sha256"], watch.most


def main(words):
    overrides = [w for w in words if "=" in w]
    names = [w for w in words if "=" not in w]
    size = names[0] if names else "small"
    with workspace() as w:
        job, flat = job_in(w), 4 * parameters(*SIZES[size])
        most, seconds, weights = measure(job, f"{w}/r", size, overrides)
        line = {"bench": "memory", "parameters": flat // 4, "server": round(most["server"] / flat, 2), "server_at_checkpoint": round(most["server_checkpoint"] / flat, 2),
                "agent": round(most["agent"] / flat, 2), "rank": round(most["rank"] / flat, 2), "shared_memory_of_a_site": round(most["shared"] / flat, 2),
                "all_gib": round(most["all"] / 2**30, 2), "step_s": round(seconds / STEPS, 2)}
        if "faults" in names:
            subprocess.run(["rm", "-rf", f"{w}/r"], check=True)
            again, most = disturbed(job, f"{w}/d", size, overrides)
            line |= {"same_weights_after_faults": again == weights, "all_gib_with_faults": round(most["all"] / 2**30, 2)}
        print(json.dumps(line))


if __name__ == "__main__":
    main(sys.argv[1:])
