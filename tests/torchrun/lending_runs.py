"""Runs scripts/lending.py over sites and under torchrun, and reads what it has printed."""
import collections
import contextlib
import json
import os
import re
from pathlib import Path
from unittest import mock

import harness
import pytest
from loop import forks
from torchrun.runs import World, torchrun

SCRIPT = Path(__file__).with_name("scripts") / "lending.py"
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
MODULES = {"lightning": "lightning", "sft": "trl.trainer.sft_trainer",
           "dpo": "trl.trainer.sft_trainer", "grpo": "trl.trainer.sft_trainer"}


class Printed:
    """Has the weights, each rank's logs and its micro-batches in each step, by the training."""

    def __init__(self, output):
        self.weights, self.logs = {}, collections.defaultdict(dict)
        self._computed = collections.Counter()
        for kind, values in re.findall(r"^(WEIGHTS|LOGS|COMPUTED) (.*)", output, re.MULTILINE):
            name, rank, value = json.loads(values)
            if kind == "WEIGHTS":
                self.weights[name] = value
            elif kind == "LOGS":
                self.logs[name][rank] = value
            else:
                self._computed[name, value, rank] += 1

    def counts(self, name, step):
        return [self._computed[name, step, rank] for rank in range(len(self.logs[name]))]

    def distance(self, other, name):
        return max(abs(one - its) for one, its in zip(self.weights[name], other.weights[name],
                                                      strict=True))

    def check_equals(self, other, name):
        assert self.distance(other, name) < 1e-6, name
        assert self.logs[name][0], name
        for rank, logs in self.logs[name].items():
            wanted = other.logs[name][rank]     # a restart may have lost the first ones
            wanted = wanted[len(wanted) - len(logs):]
            assert logs == pytest.approx(wanted, rel=1e-5), (name, rank, logs, wanted)


class Lending(World):
    def __init__(self, folder, trainings, lend, ranks, forking, hub, between):
        filled = {name: {"size": 4, "steps": 6, "rows": 20 * sum(ranks), "folder": str(folder),
                         **options} for name, options in trainings.items()}
        self._words, self._ranks = [SCRIPT, json.dumps(filled)], ranks
        is_lightning = "lightning" in {each.get("kind") for each in filled.values()}
        saves = {"saves": "out", "resume_args": ["out/*.ckpt" if is_lightning else
                                                 "out/checkpoint-*"]}
        super().__init__(folder, *self._words, ranks=ranks, forking=forking, hub=hub,
                         worker={"env": OFFLINE}, sync={"between": {"lend": lend, **between}},
                         **saves if any("saves" in each for each in filled.values()) else {})

    def printed(self):
        self.completed()
        return self.read()

    def read(self):
        """Prefers a joined site's own logs to the hub's copies."""
        logs = {path.name: path for path in sorted(self.folder.glob("*/log/worker-*.out"))[::-1]}
        return Printed("".join(path.read_text(errors="replace") for path in logs.values()))

    def oracle(self):
        python = ["--no-python", self.forking] if self.forking else []
        return Printed(torchrun(self.folder / "oracle", sum(self._ranks), *python, *self._words,
                                **OFFLINE))

    def kinds(self):
        return {each["kind"] for each in harness.events(self.dir, "notice")}

    def kinds_of_lending(self):
        return {each for each in self.kinds() if each.startswith("lend/") or each == "site_idles"}


@contextlib.contextmanager
def lending(folder, trainings, lend, ranks=(1, 1), hub=False, is_forked=True, **between):
    """lend: the value of the key. `between` has further keys beside it."""
    kind = next(iter(trainings.values())).get("kind")
    with (mock.patch.dict(os.environ, OFFLINE),     # imports read them
          forks.python(MODULES.get(kind, "transformers.trainer")) as python):
        yield Lending(folder, trainings, lend, ranks,
                      python if is_forked and not forks.FULL else None, hub, between)
