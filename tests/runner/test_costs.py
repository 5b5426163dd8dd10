"""tests/costs.txt follows the programs by itself, and `make lint` holds CI to its time."""
import json
import os
import shutil
import subprocess
import sys

import pytest


@pytest.fixture
def costs(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    return __import__("costs")


class Clone:
    """The runner with a table and programs of its own."""

    def __init__(self, root, folder):
        self.folder, self.table = folder, folder / "tests/costs.txt"
        shutil.copytree(root / "tests/runner", folder / "tests/runner")
        (folder / "tests/skips.txt").write_text("* | no moon | a skip must not stop a row")
        self.table.write_text("# kept\n")
        for name in ("a", "b"):
            (folder / "tests" / name).write_text(
                "#!/bin/sh\necho ok 1; echo ok 2 \\# SKIP no moon; echo 1..2\n")
            (folder / "tests" / name).chmod(0o755)

    def call(self, script, *words, **variables):
        env = {**os.environ, "CI": "", "TEST_FULL": "", **variables}
        return subprocess.run([sys.executable, f"tests/runner/{script}", *words], cwd=self.folder,
                              env=env, capture_output=True, text=True, check=False)

    def rows(self):
        return [" ".join(line.split()) for line in self.table.read_text().splitlines()]


@pytest.fixture
def clone(root, tmp_path):
    return Clone(root, tmp_path)


def test_a_run_adds_corrects_and_removes_rows(clone):
    clone.table.write_text("# kept\ntests/a | 1 | 5000\ntests/gone | 1 | 9\n")
    assert "tests/b" in clone.call("costs.py", "check", "tests/a", "tests/b").stderr
    done = clone.call("main.py", "--update-costs", "tests/a", "tests/b")
    assert "2 rows written, 1 removed" in done.stdout
    assert done.stdout.endswith("2 passed, 0 failed, 2 skipped\n")
    assert [row.split(" |")[0] for row in clone.rows()] == ["# kept", "tests/a", "tests/b"]
    assert "5000" not in clone.table.read_text()
    done = clone.call("costs.py", "check", "tests/a", "tests/b")
    assert (done.returncode, done.stderr) == (0, "")


def test_a_true_table_and_the_row_of_a_failed_program_stay(clone):
    clone.table.write_text(text := "tests/a | 1 | 1\ntests/b | 1 | 5000\n")
    (clone.folder / "tests/b").write_text("#!/bin/sh\nexit 1\n")
    done = clone.call("main.py", "--update-costs", "tests/a", "tests/b")
    assert "costs.txt" not in done.stdout and clone.table.read_text() == text
    assert clone.call("costs.py", "write", "build/results/last.jsonl").returncode == 0
    assert "tests/b | 1.0 | 5000.0" in clone.rows()


@pytest.mark.parametrize("name, value", [("CI", "true"), ("TEST_PART", "1/1"), ("TEST_FULL", "1")])
def test_ci_parts_and_full_forms_write_no_row(clone, name, value):
    assert clone.call("main.py", "--update-costs", "tests/a", **{name: value}).returncode == 0
    assert clone.rows() == ["# kept"]


def test_costs_come_from_results(clone):
    (clone.folder / "results").write_text("".join(
        json.dumps({"program": name, "wall_s": 40, "cpu_s": cpu_s, "load": 2, "tests": []}) + "\n"
        for name, cpu_s in (("tests/a", 20), ("tests/b", 0), ("tests/gone", 1))))
    assert clone.call("costs.py", "write").returncode == 1 and clone.rows() == ["# kept"]
    assert clone.call("costs.py", "write", "results").returncode == 0
    assert clone.rows() == ["# kept", "tests/a | 1.0 | 20.0", "tests/b | 0.2 | 40.0"]


def test_programs_that_cost_too_much_for_ci_fail_the_check(clone):
    clone.table.write_text("tests/a | 2 | 45\ntests/b | 0.5 | 60\n")
    fits, exceeds = (clone.call("costs.py", "fit", minutes, "tests/a", "tests/b")
                     for minutes in ("2", "1.9"))
    assert (fits.returncode, fits.stderr) == (0, "")
    assert exceeds.returncode == 1 and "2.0 core-minutes" in exceeds.stderr


@pytest.mark.parametrize("slowness", [0.5, 1, 4])
def test_the_speed_of_the_machine_changes_no_row(costs, slowness):
    table = {name: costs.Cost(1, 40) for name in "abcdef"}
    found = {name: costs.Cost(1, seconds * slowness) for name, seconds in
             {"a": 40, "b": 40, "c": 40, "d": 30, "e": 40, "f": 100, "new": 8}.items()}
    assert costs.corrections(table, found) == {"f": costs.Cost(1, 100), "new": costs.Cost(1, 8)}


def test_no_row_of_a_program_that_exists_is_removed(costs):
    assert [program for program in costs.Costs().rows if not costs.has_source(program)] == []
    assert not costs.has_source("build/asan/tests/unit/base/gone_test")
