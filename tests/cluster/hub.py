"""A hub in the guest of lan.py, whose sites `a` and `b` train programs/saves.py with PyTorch."""
import json
import os
import re
import subprocess
import sys

from cluster.job import PROGRAMS
from cluster.lan import USER

STEPS, SAVE_STEPS, SITES = 12, 3, "ab"
FILES = {"train.py": (PROGRAMS / "saves.py").read_text(),
         "ranks.py": (PROGRAMS / "ranks.py").read_text()}


def _results(printed):
    return dict(re.findall(r"RESULT of rank (\d+): (\w+)", printed))


def spec(program, door_address):
    return json.dumps({
        "viaduct": "v1", "name": "first", "parallel": "torchrun",
        "worker": {"program": program, "args": [str(STEPS), str(SAVE_STEPS)], "resume_args": []},
        "checkpoint": {"folder": "out"}, "coordinator": {"door": "hub"},
        "sites": [{"name": "hub", "ranks": 0, "door": "0.0.0.0:7443", "door_address": door_address},
                  *({"name": name, "via": "join", "ranks": 1} for name in SITES)]})


class Sites:
    """Each site runs `viaduct join` once, on a host of its own."""

    def __init__(self, lan, holds):
        """holds: the steps before which all ranks wait until they are released."""
        self.lan, self.hosts, self.joins = lan, {name: lan.add(name) for name in SITES}, []
        self._expected = self._reference()
        for step in holds:
            (lan.notes / f"hold-{step}").touch()

    def _reference(self):
        folder = self.lan.folder / "reference"
        folder.mkdir()
        started = [subprocess.Popen(
            [sys.executable, "-B", PROGRAMS / "saves.py", str(STEPS), str(SAVE_STEPS)], cwd=folder,
            env={"RANK": str(rank), "WORLD_SIZE": str(len(SITES)), "CLUSTER_JOB": "reference",
                 "CLUSTER_NOTES": folder}, stdout=subprocess.PIPE, text=True)
            for rank in range(len(SITES))]
        results = _results("".join(each.communicate()[0] for each in started))
        assert len(set(results.values())) == len(SITES)
        return results

    def join(self, name, token):
        host = self.hosts[name]
        host.path("token").write_text(token)
        os.chown(host.path("token"), USER.uid, USER.uid)
        self.joins.append(host.start(
            "viaduct", "join", "--token", "token", "--dir", "run", "--patience", "48",
            env={"CLUSTER_NOTES": self.lan.notes, "CLUSTER_JOB": "job", "CLUSTER_TORCH": "1"}))

    def _wait_for(self, condition):
        self.lan.wait_for(lambda: condition() or any(each.poll() is not None
                                                     for each in self.joins))
        assert condition(), self.lan.story()

    def _all_have_noted(self, what):
        self._wait_for(lambda: len(list(self.lan.notes.glob(f"job-{what}-rank-*"))) == len(SITES))

    def held(self, step):
        """Waits until all ranks stand before that step, and all sites have copied the last save."""
        self._all_have_noted(f"held-{step}")
        saved = step - step % SAVE_STEPS
        self._wait_for(lambda: all(any(host.path().glob(f"run/ckpt/*/step-*{saved}"))
                                   for host in self.hosts.values()))

    def resume(self, step):
        """Waits until all ranks have begun again at the last save, and lets them pass the step."""
        self._all_have_noted(f"began-{step - step % SAVE_STEPS}")
        (self.lan.notes / f"hold-{step}").unlink()

    def end_undisturbed(self):
        self.lan.wait_for(lambda: all(join.poll() is not None for join in self.joins))
        assert [join.returncode for join in self.joins] == [0, 0], self.lan.story()
        assert _results("".join(log.read_text() for host in self.hosts.values()
                                for log in host.path().glob("run/log/worker-*.out"))
                        ) == self._expected
