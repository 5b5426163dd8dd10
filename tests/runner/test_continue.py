"""`tests/run.sh --continue`, as `make test-all` calls it."""
import os
import subprocess

import harness
import pytest

PROGRAMS = {"fails": "printf 'not '", "passes": "",
            "waits": "while [ -e ../hold ]; do sleep 0.05; done"}


class Campaign:
    def __init__(self, folder):
        self.tree, self.starts = folder / "tree", folder / "starts"
        self.results = folder / "results.jsonl"
        subprocess.run(["git", "init", "-q", self.tree], check=True)
        for name, text in PROGRAMS.items():
            (self.tree / name).write_text(f"#!/bin/sh\necho {name} $VIADUCT_TEST_SEED >>../starts\n"
                                          f"{text}\necho ok 1 - a; echo 1..1\n")
            (self.tree / name).chmod(0o755)

    def start(self, **variables):
        self.starts.write_text("")
        env = {**os.environ, "TEST_JOBS": "", "VIADUCT_TEST_SEED": "fresh",
               "TEST_RESULTS": str(self.results), "TMPDIR": str(self.tree.parent), **variables}
        return subprocess.Popen(
            [harness.ROOT / "tests/run.sh", "--continue", *(f"./{name}" for name in PROGRAMS)],
            cwd=self.tree, env=env, stdout=subprocess.PIPE, text=True)

    def seeds(self):
        """Of the programs that the last call started."""
        return dict(map(str.split, self.starts.read_text().splitlines()))

    def interrupt(self, how="terminate"):
        hold = self.tree.parent / "hold"
        hold.touch()
        with self.start() as runner:
            try:
                harness.wait_for(lambda: "waits" in self.seeds(), 60, running=[runner])
            finally:
                getattr(runner, how)()
        hold.unlink()
        return self.seeds()

    def finish(self, **variables):
        runner = self.start(**variables)
        assert runner.communicate()[0].endswith(
            "FAILED ./fails: a\n2 passed, 1 failed, 0 skipped\n")
        assert runner.returncode == 1
        return self.seeds()


def test_continues_with_its_seed_and_keeps_its_failures(tmp_path):
    campaign = Campaign(tmp_path)
    seed = campaign.interrupt()["fails"]
    assert campaign.interrupt("kill") == {"waits": seed}
    with campaign.results.open("a") as results:
        results.write('{"program": "./wai')
    assert campaign.finish() == {"waits": seed}
    assert campaign.finish()["fails"] != seed      # a run that has ended is not used again


@pytest.mark.parametrize("change", ["passes", "new-file", "VIADUCT_TEST_SEED", "FUZZ_SECONDS"])
def test_begins_again_after_a_change(tmp_path, change):
    campaign = Campaign(tmp_path)
    campaign.interrupt()
    if change.islower():
        with (campaign.tree / change).open("a") as file:
            file.write("# changed\n")
    assert campaign.finish(**{change: "1"} if change.isupper() else {}).keys() == PROGRAMS.keys()
