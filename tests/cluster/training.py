"""Runs programs/saves.py on the test cluster, holds its ranks, and compares its result."""
import hashlib
import re

from cluster.job import PROGRAMS, Job

STEPS, SAVE_STEPS = 12, 3


def _results(printed):
    return dict(re.findall(r"RESULT of rank (\d+): (\w+)", printed))


def _files(folder):
    return {str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
            for path in folder.rglob("*") if not path.is_dir()}


def _last_save(step):
    return step - step % SAVE_STEPS


class Training(Job):
    """Its reference is the same program without Viaduct, on the same mounts."""

    def __init__(self, cluster, holds, **more):
        """holds: the steps before which all ranks wait until they are released."""
        super().__init__(cluster, (PROGRAMS / "saves.py").read_text(), STEPS, SAVE_STEPS, **more)
        self._expected = _results(self.reference(torch=False))     # PyTorch only carries it
        assert len(set(self._expected.values())) == len(self.hosts)
        for step in holds:
            self._hold(step).touch()

    def _hold(self, step):
        return self.cluster.notes / f"hold-{step}"

    def _note(self, what, rank):
        return self.cluster.notes / f"{self.name}-{what}-rank-{rank}"

    def _all_have_noted(self, what):
        notes = [self._note(what, rank) for rank in range(len(self.hosts))]
        self.wait_for(lambda: all(note.exists() and note.read_text() for note in notes))

    def held(self, step):
        """Waits until all ranks stand before that step, and both sites have copied the save."""
        self._all_have_noted(f"held-{step}")
        self.wait_for(lambda: all(any(folder.glob(f"run/ckpt/*/step-*{_last_save(step)}"))
                                  for folder in (self.folder, self.cloud_folder)))

    def kill(self, rank, step):
        """Of a rank that is held before that step."""
        self.hosts[rank].run("kill", "-KILL", self._note(f"held-{step}", rank).read_text())

    def release(self, step):
        self._hold(step).unlink()

    def resumes(self, step):
        """Waits until all ranks have begun again at the last save, and lets them pass the step."""
        self._all_have_noted(f"began-{_last_save(step)}")
        self.release(step)

    def ends_undisturbed(self):
        assert _results(self.finish()) == self._expected
        saved = _files(self.cluster.export / f"{self.name}-reference/out")
        assert len(saved) == 2 * len(self.hosts) + 1
        assert _files(self.folder / "out") == saved
        assert _files(self.cloud_folder / "out") == saved
