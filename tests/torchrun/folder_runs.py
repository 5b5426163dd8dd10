"""Real runs of scripts/saves*.py, with each site's folder hidden from the others."""
import re
from pathlib import Path

from torchrun import runs
from torchrun.folder_sites import files_in


class Saving(runs.World):
    def __init__(self, folder, *gates, ranks=(1, 1), script="saves_plain.py", **top):
        self.gates, self.ranks = folder / "gates", ranks
        self.gates.mkdir()
        for gate in gates:
            (self.gates / gate).touch()
        super().__init__(folder, Path(__file__).parent / "scripts" / script, self.gates,
                         ranks=ranks, saves="out", resume_args=["--resume"], **top)

    def beginnings(self):
        return list(map(int, re.findall(r"begins at (\d+)", self.output("a"))))

    def await_copies(self, step):
        self.wait_for(lambda: len(list(self.folder.glob(f"*/ckpt/*/step-{step:08}")))
                      == len(self.ranks))

    def check_end(self):
        files = files_in(self.site("a") / "out")
        assert len(files) == 2 * sum(self.ranks)
        for name in runs.NAMES[:len(self.ranks)]:
            assert f"ends with {-20 * sum(self.ranks)}" in self.output(name)
            assert files_in(self.site(name) / "out") == files
