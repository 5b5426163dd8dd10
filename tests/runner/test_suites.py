"""`tests/run.sh --record`, as the long suites call it: slices, the record, and the budget."""
import os
import shutil
import subprocess
import sys

import harness
import pytest

PROGRAM = """#!/bin/sh
name=${0##*/}$1
echo $name $VIADUCT_TEST_SEED >>../starts
[ -e ../fail-$name ] && printf 'not '
[ -e ../skip-$name ] && echo 'ok 1 - t # SKIP no moon' || echo ok 1 - t
while [ -e ../hold-$name ]; do sleep 0.05; done
echo 1..1
"""


class Clone:
    def __init__(self, root, folder):
        self.tree, self.outside = folder / "tree", folder
        shutil.copytree(root / "tests/runner", self.tree / "tests/runner")
        self.record = self.tree / "tests/checked.txt"
        for name, text in {"tests/skips.txt": "", "tests/costs.txt": "",
                           "tests/checked.txt": "# a\n", ".gitignore": "build\n__pycache__\n",
                           **dict.fromkeys("abc", PROGRAM)}.items():
            (self.tree / name).write_text(text)
            (self.tree / name).chmod(0o755 if text == PROGRAM else 0o644)
        self.git("init", "-q")
        self.commit()

    def git(self, *words):
        return subprocess.check_output(["git", "-c", "user.name=a", "-c", "user.email=a@b", *words],
                                       cwd=self.tree, text=True).strip()

    def commit(self):
        self.git("add", ".")
        self.git("commit", "-qm", "a")
        return self.git("rev-parse", "--short=8", "HEAD")

    def change(self):
        with (self.tree / "source").open("a") as file:
            file.write("a line\n")

    def start(self, *words, minutes="", **variables):
        (self.outside / "starts").write_text("")
        env = {**os.environ, "CI": "", "TEST_JOBS": "", "VIADUCT_TEST_SEED": "fresh",
               "SLICE_MINUTES": minutes, "TMPDIR": str(self.outside), **variables}
        return subprocess.Popen(
            [sys.executable, "tests/runner/main.py", "--record", *words, "./a", "./b", "./c"],
            cwd=self.tree, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def seeds(self):
        return dict(map(str.split, (self.outside / "starts").read_text().splitlines()))

    def run(self, *words, **variables):
        """Returns the exit code, and the programs in the order of their starts."""
        runner = self.start(*words, **variables)
        self.printed = runner.communicate()[0]
        return runner.returncode, "".join(self.seeds())

    def rows(self):
        lines = [line for line in self.record.read_text().splitlines() if line[0] != "#"]
        return {line.split()[0]: line.replace("|", " ").split()[1:] for line in lines}

    def lint(self, *words):
        return subprocess.run([sys.executable, "tests/runner/record.py", *words], cwd=self.tree,
                              capture_output=True, text=True, check=False).stderr


@pytest.fixture
def clone(root, tmp_path):
    return Clone(root, tmp_path)


def row(name, seconds, year=None, cores=1):
    last = f"passed | {year}-01-01T00:00:00 | 0 | 5 | abc" if year else "- | - | - | - | -"
    return f"{name} | {cores} | {seconds} | {last}\n"


def test_slices_take_the_oldest_result_first_and_replace_estimates(clone):
    clone.record.write_text(row("a", 7000, 2002) + row("b", 7000, 2001) + row("c", "~7000"))
    commit = clone.commit()
    assert [clone.run(minutes="60") for _ in range(2)] == [(0, "c"), (0, "bc")]
    rows = clone.rows()
    assert float(rows["c"][1]) < 7000 and rows["c"][2::4] == ["passed", commit]
    assert rows["a"][1::5] == ["7000.0", "abc"]
    assert "of 3 programs, 2 have passed with these files, and 0 have never run" in clone.printed
    clone.change()
    assert clone.run(minutes="60")[1][0] == "a" and clone.rows()["a"][-1] == f"{commit}+"


def test_a_slice_begins_nothing_after_its_time(clone):
    clone.record.write_text(row("a", 0.1, 2001) + row("b", 0.01, 2002) + row("c", 0.01, 2003))
    assert clone.run(minutes="0.001") == (0, "a")       # the runner polls less often than that


def test_a_failure_stays_until_its_seed_passes_with_other_files(clone, tmp_path):
    (tmp_path / "fail-b").touch()
    assert clone.run(minutes="60") == (1, "abc")
    assert clone.printed.endswith("FAILED ./b: t\n2 passed, 1 failed, 0 skipped\n")
    seed = clone.seeds()["b"]
    (tmp_path / "fail-b").unlink()
    clone.commit()
    clone.git("clone", "-q", ".", "../other")       # a new machine
    clone.tree = tmp_path / "other"
    clone.record = clone.tree / "tests/checked.txt"
    for minutes in ("60", ""):
        assert clone.run(minutes=minutes) in [(1, "ac"), (1, "ca")]
        assert f"FAILED ./b: failed earlier, with VIADUCT_TEST_SEED={seed};" in clone.printed
    clone.change()
    (tmp_path / "skip-b").touch()
    assert clone.run(minutes="60") in [(1, "bac"), (1, "bca")]
    clone.change()
    (tmp_path / "skip-b").unlink()
    assert clone.run(minutes="60") in [(0, "bac"), (0, "bca")]
    assert clone.seeds()["b"] == seed != clone.seeds()["a"]


def test_a_failure_keeps_the_cost_and_the_commit_of_the_last_pass(clone, tmp_path):
    clone.record.write_text("# kept\n" + row("a", "~70", 2001))
    (tmp_path / "fail-a").touch()
    clone.run(VIADUCT_TEST_SEED="9")
    assert [clone.rows()["a"][i] for i in (1, 2, 5, 6)] == ["~70.0", "failed", "9", "abc"]
    assert clone.record.read_text().startswith("# kept\n")


def test_a_killed_run_continues_and_keeps_the_failure_of_a_program_that_had_not_ended(
        clone, tmp_path):
    for name in ("fail-b", "hold-b"):
        (tmp_path / name).touch()
    with clone.start() as runner:
        try:
            harness.wait_for(lambda: "b" in clone.rows(), 60, running=[runner])
        finally:
            runner.kill()
            (tmp_path / "hold-b").unlink()
    assert clone.run() == (1, "c")
    (tmp_path / "fail-b").unlink()
    clone.record.write_text(clone.record.read_text().replace("\nb ", "\n# b "))
    assert [clone.run(), sorted(clone.run()[1])] == [(0, "b"), list("abc")]


def test_a_skip_is_no_pass_and_fails_the_release(clone, tmp_path):
    (tmp_path / "skip-c").touch()
    assert clone.run() == (0, "abc") and clone.rows()["c"][2::4] == ["skipped", "-"]
    assert clone.run("--no-skips") == (1, "c") and "FAILED ./c: has not passed" in clone.printed
    (clone.tree / "tests/skips.txt").write_text("c | no moon | it is day\n")
    assert clone.run("--no-skips")[0] == 0


def test_parts_do_not_depend_on_the_record(clone):
    clone.record.write_text(row("c", 7000))
    assert [sorted(clone.run(TEST_PART=f"{part}/2")[1]) for part in (1, 2)] == [["a", "c"], ["b"]]


@pytest.mark.parametrize("text, minutes, error", [
    (row("a", "soon"), "", "the row of a"), (row("a", 1) * 2, "", "a has two rows"),
    (row("a", 1, 2001).replace("passed", "faild"), "", "the row of a"),
    ("<<<<<<< HEAD\n", "", "expected 8 cells"), ("", "0", "SLICE_MINUTES is '0'"),
    ("", "1h", "SLICE_MINUTES is '1h'")])
def test_bad_input_runs_nothing(clone, text, minutes, error):
    clone.record.write_text(text)
    assert clone.run(minutes=minutes) == (1, "") and error in clone.printed
    assert clone.record.read_text() == text


def test_the_budget_counts_cores_long_programs_and_those_that_run_alone(clone):
    clone.record.write_text(row("a", 600, cores=2) + row("b", "~600", cores=2) + row("c", 1200))
    assert clone.lint("20", "a", "b") == "" and "take 20.0 minutes" in clone.lint("19", "a", "b")
    assert "take 30.0 minutes" in clone.lint("1", "c")
    assert "take 22.5 minutes" in clone.lint("1", "a", "b", "without-a-row")
    assert clone.lint("--each", "30", "a", "c") == ""
    assert "too short for c;" in clone.lint("--each", "29", "a", "c")
    (clone.tree / "c").write_text("# alone: it needs all memory\n")
    assert "take 40.0 minutes" in clone.lint("1", "a", "b", "c")


def test_no_later_program_passes_one_that_must_be_alone(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    module, cost = __import__("pool"), __import__("costs").Cost()
    a, b, c = (module.Entry(name, cost, name == "b") for name in "abc")
    pool = module.Pool([a, b, c], 3, keeps_order=True)
    assert [pool.take(), pool.take(), pool.take_extra()] == [a, None, None]
    pool.release(a)
    assert [pool.take(), pool.take()] == [b, None]


def test_a_piece_is_a_share_of_a_pytest_file_or_the_argument_of_a_script(root, tmp_path):
    (tmp_path / "test_many.py").write_text(
        "import pytest\n@pytest.mark.parametrize('n', range(20))\n"
        "def test_n(n): print(n, file=open('ran', 'a'), flush=True)\n")
    (tmp_path / "script").write_text('#!/bin/sh\necho "$1" >>ran; echo ok 1; echo 1..1\n')
    (tmp_path / "script").chmod(0o755)
    subprocess.run([root / "tests/run.sh", "test_many.py::1/2", "test_many.py::2/2",
                    "./script::20"], cwd=tmp_path, check=True,
                   env={**os.environ, "TEST_RESULTS": str(tmp_path / "results")})
    assert sorted(map(int, (tmp_path / "ran").read_text().split())) == list(range(21))
