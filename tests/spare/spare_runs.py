"""Runs of a script whose ranks write down what they see."""
import json
import os

import harness

PATIENCE_S = 240
# note(**facts) adds a line for this start of this rank.
NOTE = """
def note(**facts):
    import json, os
    facts.update(pid=os.getpid(), rank=os.environ["VIADUCT_RANK"],
                 incarnation=int(os.environ["VIADUCT_INCARNATION"]))
    with open(os.environ["VIADUCT_RUN"] + ".notes", "a") as file:
        file.write(json.dumps(facts) + "\\n")
"""


class Job:
    def __init__(self, script, name, ranks=1, env=None, spare="auto"):
        self.directory = script.parent / name
        spec = script.parent / f"{name}.yaml"
        spec.write_text(json.dumps({
            "viaduct": "v1", "name": "spare", "export": None,
            "worker": {"program": str(script), "args": ["--rate", "", "a b"], "env": env or {}},
            "parallel": "script",
            "sites": [{"name": "a", "via": "local", "ranks": ranks, "threads": 2}]}))
        self.process = harness.start(spec, self.directory, VIADUCT_SPARE=spare,
                                     TEST_QUICK_PYTHON="")

    def notes(self, count, incarnation=1):
        """Waits for so many notes of that start, and returns them by rank."""
        def found():
            path = self.directory.with_suffix(".notes")
            lines = harness.json_lines(path) if path.exists() else []
            return [n for n in lines if n["incarnation"] == incarnation]

        harness.wait_for(lambda: len(found()) >= count, PATIENCE_S, every=0.05,
                         running=[self.process], story=self.directory)
        return sorted(found(), key=lambda n: n["rank"])

    def spares(self):
        """The process ids that the agent has announced."""
        marker = "from a spare process (pid "
        return [int(part.partition(")")[0]) for part in self.log().split(marker)[1:]]

    def log(self):
        return harness.viaduct("logs", self.directory).stdout

    def output(self, rank=0):
        return (self.directory / f"log/worker-a-{rank}.out").read_text()

    def agent(self):
        (pid, _), = harness.processes(self.directory, "agent")
        return pid

    def end(self):
        self.process.communicate(timeout=PATIENCE_S)
        return harness.report(self.directory)


def kill(*pids):
    for pid in pids:
        os.kill(pid, 9)
