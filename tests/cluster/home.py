"""A run on a host of lan.py, whose second site is in the guest.

Its program is tests/torchrun/living.py, because an import of PyTorch takes minutes in the guest.
"""
import json
import re

import harness
from cluster.lan import ADDRESSES

STEPS, SAVE_STEPS = 20, 5


class Home:
    """Only the rank at home sees the gates. The other ranks wait for its next sum."""

    def __init__(self, lan, host, site, holds, env=None):
        """site: the guest's, with the name `edge`. holds: the steps after which the run waits."""
        self.lan, self.host, self.dir = lan, host, host.path("run")
        self._size = 1 + site["ranks"]
        for step in holds:
            (lan.notes / f"hold-{step}").touch()
        host.path("train.py").write_text((harness.ROOT / "tests/torchrun/living.py").read_text())
        host.path("job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "train", "parallel": "torchrun",
            "worker": {"program": "train.py", "args": [str(lan.notes)],
                       "resume_args": ["--resume"]},
            "checkpoint": {"folder": "out"}, "coordinator": {"door": "home"},
            "sites": [{"name": "home", "ranks": 1, "door": f"{ADDRESSES[host.name]}:7443"},
                      {"name": "edge", **site}]}))
        self.run = host.start("viaduct", "run", "job.yaml", "--dir", "run", env=env)

    def wait_for(self, condition):
        self.lan.wait_for(lambda: condition() or self.run.poll() is not None)
        assert condition(), f"{self.lan.story()}\n{harness.logs(self.dir)}"

    def _arrivals(self, step):
        return len(list(self.lan.notes.glob(f"at-{step}-0-*")))

    def held(self, step):
        """Waits until the run stands after that step, and both sites have copied the last save."""
        def copied():
            copy = harness.report(self.dir).get("checkpoint") or {}
            return copy.get("step"), len(copy.get("verified_sites", ()))
        self.wait_for(lambda: self._arrivals(step) and copied() == (step - step % SAVE_STEPS, 2))

    def resume(self, step):
        """Waits until all ranks have restarted and reached that step again. Lets them pass."""
        self.wait_for(lambda: self._arrivals(step) > 1)
        (self.lan.notes / f"hold-{step}").unlink()

    def first_steps(self):
        """The saves at which the rank at home has begun."""
        printed = (self.dir / "log/worker-home-0.out").read_text()
        return sorted({*map(int, re.findall(r"after step (\d+)", printed))})

    def ends_undisturbed(self):
        """Returns the last save."""
        self.lan.wait_for(lambda: self.run.poll() is not None)
        assert (self.run.returncode, harness.report(self.dir)["status"]) == (0, "completed"), (
            self.lan.story())
        save = self.host.path("out/save.json").read_text()
        assert json.loads(save) == [STEPS, sum(range(STEPS + 1)) * sum(range(self._size + 1))]
        return save
