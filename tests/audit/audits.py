"""What the tests of the audit share."""
import json
import sys

import harness

sys.path.append(str(harness.ROOT / "tests/loop"))
TRAIN = {"steps": 4, "batch": 8, "lanes": 2, "optimizer": {"name": "sgd", "lr": 0.01}}


def small_spec(folder, **top):
    return harness.tiny_spec(folder, **{"train": TRAIN, "sites": harness.two_sites(1, 1), **top})


def call(*words, code=0):
    result = harness.viaduct(*words)
    assert result.returncode == code, result.stdout + result.stderr
    return result


class Audit:
    def __init__(self, run, *words):
        result = harness.viaduct("audit", run, "--json", *words)
        assert result.stdout, result.stderr
        self.code, self.report = result.returncode, json.loads(result.stdout)

    def said(self, topic, result):
        return "\n".join(each["text"] for each in self.report["findings"]
                         if (each["topic"], each["result"]) == (topic, result))

    def entries(self, action, field="text"):
        return [each[field] for each in self.report["entries"] if each["action"] == action]
