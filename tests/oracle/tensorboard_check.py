"""TensorBoard's EventAccumulator reads what a run wrote: every step once, the values of metrics.jsonl, also after a rollback and a resume. Two TensorBoards
that watch meanwhile, one with each of its readers, show the same."""
import json
import math
import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "e2e"))
from harness import complete, finish, logs, processes, run, spec, start, step_of, test, two_sites, wait_for, workspace  # noqa: E402
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator  # noqa: E402

TAGS = {"train/loss": "loss", "train/accuracy": "accuracy", "train/learning_rate": "lr", **{f"step_seconds/{k}": f"{k}_seconds" for k in ("compute", "inside",
     "between", "data", "checkpoint")}}


def read(run_dir):
    files = list((run_dir / "tb").iterdir())
    a = EventAccumulator(str(run_dir / "tb"), size_guidance={"scalars": 0}, purge_orphaned_data=False)
    a.Reload()
    return files, {tag: a.Scalars(tag) for tag in a.Tags()["scalars"]}


def check(run_dir, steps, name):
    files, scalars = read(run_dir)
    metrics = {m["step"]: m for m in map(json.loads, (run_dir / "metrics.jsonl").read_text().splitlines())}
    test(f"{name}: only events files", files and all("tfevents" in f.name for f in files), files)
    got = [e.step for e in scalars["train/loss"]]
    test(f"{name}: every step once, in order", got == list(range(1, steps + 1)), got)
    wrong = []
    for tag, key in TAGS.items():
        known = {s: m[key] for s, m in metrics.items() if m[key] is not None}
        there = {e.step: e.value for e in scalars.get(tag, [])}
        if set(known) != set(there) or any(not math.isclose(known[s], there[s], rel_tol=2e-4, abs_tol=1e-6) for s in known):
            wrong.append(f"{tag}: {len(known)} and {len(there)} values")
    test(f"{name}: the values of metrics.jsonl", not wrong, wrong)
    walls = [e.wall_time for e in scalars["train/loss"]]
    test(f"{name}: time goes forward", walls == sorted(walls) and walls[0] > 1.6e9, walls[:3])
    test(f"{name}: samples per second", len(scalars["speed/samples_per_second"]) >= steps - 2 and all(e.value > 0 for e in scalars["speed/samples_per_second"]))


class Watcher:
    """A TensorBoard over the run's folder. fast: its reader in Rust; else the one in Python, which is what one gets without the package tensorboard-data-server."""

    def __init__(self, w, run_dir, fast):
        mode = str(fast).lower()
        self.name, self.log = f"watching with --load_fast={mode}", w / f"tensorboard-{mode}.log"
        with self.log.open("w") as out:
            self.process = subprocess.Popen([sys.executable, "-m", "tensorboard.main", "--logdir", run_dir, "--port", "0", "--reload_interval", "1",
                                             f"--load_fast={mode}"], stdout=out, stderr=out)
        wait_for(lambda: "http://" in self.log.read_text(), 120, story=self.log.read_text)
        self.url = "http://" + self.log.read_text().split("http://")[1].split()[0] + "data/plugin/scalars/scalars?run=tb&tag=train%2Floss"

    def steps(self):
        try:
            with urllib.request.urlopen(self.url, timeout=10) as answer:
                return [step for _, step, _ in json.load(answer)]
        except OSError:
            return []                                        # it has not read this tag yet

    def check(self, when, want):
        wait_for(lambda: self.steps() == want, 30, every=0.2, story=lambda: f"{self.steps()}\n{self.log.read_text()[-2000:]}")
        got = self.steps()
        test(f"{self.name}, {when}: every step once", got == want, f"{got}\n{self.log.read_text()[-2000:]}")

    def close(self):
        self.process.kill()
        self.process.wait()


def follow(job, run_dir, watchers):
    p = start(job, run_dir, failpoint="worker-reduce:slow:150")
    wait_for(lambda: step_of(run_dir) >= 30, story=run_dir)
    for pid, _words in processes(run_dir, "ps"):             # all copies at once: a rollback to the checkpoint
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: "generation 2" in (run_dir / "events.jsonl").read_text())
    wait_for(lambda: step_of(run_dir) >= 45, story=run_dir)
    p.send_signal(signal.SIGINT)                             # a checkpoint, then the end
    p.communicate(timeout=60)
    events = (run_dir / "events.jsonl").read_text()
    test("the run was rolled back, and stopped before its end", "generation 2" in events and p.returncode == 130, logs(run_dir))
    for each in watchers:                                    # they stand at the file that the resume retires
        each.check("stopped", list(range(1, step_of(run_dir) + 1)))
    result = run(job, run_dir, "--resume")
    wrong = complete(run_dir, result)
    test("and resumed to its end", not wrong, wrong)
    check(run_dir, 60, "after a rollback and a resume")
    for each in watchers:
        each.check("resumed", list(range(1, 61)))


def main():
    with workspace() as name:
        w = Path(name)
        run_dir, watchers = w / "run", []
        try:
            for fast in (False, True):
                watchers.append(Watcher(w, run_dir, fast))
            follow(spec(w, sites=two_sites(1, 1)), run_dir, watchers)
        finally:
            for each in watchers:
                each.close()
    finish()


if __name__ == "__main__":
    main()
