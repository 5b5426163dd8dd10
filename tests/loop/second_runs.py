"""Runs of second_job.py, which a recovery run follows."""
import json
from pathlib import Path

import harness
from test_own_launchers import Job

STEPS = 40


class Pruned(Job):
    def __init__(self, folder, sites, holds=(), **top):
        super().__init__(folder, sites, holds, **{
            "worker": {"program": str(Path(__file__).with_name("second_job.py")),
                       "args": [str(folder / "gates")]},
            "export": {"prune": {"sparsity": 0.5}, "recover": {"steps": STEPS},
                       "gate": {"max_total_drop": 0.5}}, **top})
        self.second = self.dir / "recovery"
        (self.gates / "hold").touch()

    def story(self):
        return f"{super().story()}\n{harness.logs(self.second)}"

    def held(self, count, process=None):
        """Waits until so many ranks, of all starts, have reached the middle of the recovery."""
        def there():
            assert process is None or process.poll() is None, self.story()
            return len(list(self.gates.glob("held-*"))) >= count
        self.wait_for(there)

    def let_go(self):
        (self.gates / "hold").unlink()

    def status(self):
        return json.loads(harness.viaduct("status", self.dir, "--json").stdout)

    def check_recovered(self):
        first, second = harness.report(self.dir), harness.report(self.second)
        assert (second["status"], second["steps"]) == ("completed", STEPS), self.story()
        assert first["recovery"] == {"dir": "recovery", "status": "completed", "error": None}
        teacher = second["lineage"]["recovers"]
        assert teacher["job"] == (self.dir / "state/job").read_text().strip()
        assert teacher["weights_sha256"] == first["weights_sha256"] != second["weights_sha256"]
        assert teacher["step"] == first["steps"]
        assert (self.dir / "export/float/model.safetensors").exists()
        assert self.status()["status"] == "completed"
        return teacher
