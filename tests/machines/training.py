"""Runs the test cluster's training between the user's machine and sites with `via: ssh`."""
import functools
import hashlib
import re

import harness
from cluster.job import PROGRAMS

STEPS, SAVE_STEPS = 12, 3


@functools.cache
def results_of(ranks):
    """What programs/saves.py prints, by its own rule."""
    def mixed(*parts):
        return hashlib.sha256(b"".join(parts)).digest()

    weights = [mixed(bytes([rank])) for rank in range(ranks)]
    for step in range(1, STEPS + 1):
        weights = [mixed(weight, *weights) for weight in weights]
        if step % SAVE_STEPS == 0:
            shards = [weight * 10_000 for weight in weights]
            weights = [mixed(shard, *shards) for shard in shards]
    return {str(rank): weight.hex() for rank, weight in enumerate(weights)}


def spec_of(*sites, first=None, **more):
    """sites: the keys of each site with `via: ssh`, of which the first is named cloud."""
    spec = {"viaduct": "v1", "name": "job", "parallel": "torchrun", "export": None,
            "worker": {"program": "train.py", "args": [STEPS, SAVE_STEPS], "resume_args": []},
            "checkpoint": {"folder": "out"},
            "sites": [first or {"name": "lab", "ranks": 1},
                      *({"name": "cloud", "via": "ssh", "ranks": 1, **site} for site in sites)]}
    for key, value in more.items():
        spec[key] = {**spec.get(key, {}), **value} if isinstance(value, dict) else value
    return spec


class Training:
    def __init__(self, lab, *sites, holds=(), before="", **more):
        """holds: the steps before which all ranks wait. before: the program's first lines."""
        self.lab, self.spec, self.process = lab, spec_of(*sites, **more), None
        self.ranks = sum(site["ranks"] for site in self.spec["sites"])
        self.spec["worker"]["env"] = {"CLUSTER_JOB": "job", **self.spec["worker"].get("env", {})}
        lab.write({"train.py": before + "\n" + (PROGRAMS / "saves.py").read_text(),
                   "ranks.py": (PROGRAMS / "ranks.py").read_text(), "job.yaml": self.spec})
        for step in holds:
            (lab.notes / f"hold-{step}").touch()

    def start(self, *words, spec="job.yaml", **more):
        self.process = self.lab.start("run", spec, "--dir", "run", *words, **more)
        return self

    def wait_for(self, condition):
        return harness.wait_for(condition, self.lab.patience_s, 0.1, running=[self.process],
                                story=self.lab.story)

    def output(self):
        return self.process.log.read_text(errors="replace")

    def said(self, text):
        self.wait_for(lambda: text in self.output())

    def _notes(self, what):
        return [self.lab.notes / f"job-{what}-rank-{rank}" for rank in range(self.ranks)]

    def held(self, step):
        """Waits until all ranks stand before that step, and the run knows their last save."""
        self.wait_for(lambda: all(note.exists() for note in self._notes(f"held-{step}")))
        copies = sum(site["ranks"] > 0 for site in self.spec["sites"]) * (step >= SAVE_STEPS)

        def holders():
            newest = harness.report(self.lab.run_dir).get("checkpoint") or {}
            is_last = newest.get("step") == step - step % SAVE_STEPS
            return len(newest.get("copied_sites") or newest["verified_sites"]) if is_last else 0

        self.wait_for(lambda: holders() >= copies)

    def release(self, step):
        (self.lab.notes / f"hold-{step}").unlink()

    def begins_again_at(self, step):
        self.wait_for(lambda: all(note.exists() for note in self._notes(f"began-{step}")))

    def ends_with(self, code):
        self.lab.wait_for(lambda: self.process.poll() is not None)
        assert self.process.returncode == code, self.lab.story()
        return self.output()

    def ends_undisturbed(self):
        self.ends_with(0)
        printed = self.lab.viaduct("logs", "run").stdout
        assert dict(re.findall(r"RESULT of rank (\d+): (\w+)", printed)) == results_of(self.ranks)
        assert harness.report(self.lab.run_dir)["status"] == "completed"
