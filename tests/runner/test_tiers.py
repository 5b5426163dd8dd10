"""No test file is forgotten, and .ci/run is red whenever one of its tiers is."""
import fnmatch
import os
import shutil
import subprocess

import pytest


@pytest.fixture(scope="module")
def tiers(root):
    listed = subprocess.check_output(["make", "-s", "test-list"], cwd=root, text=True)
    return [tuple(line.split()) for line in listed.splitlines() if line.startswith("test")]


def test_each_program_is_in_one_tier(tiers):
    programs = [program for _, program in tiers]
    assert len(programs) == len(set(programs))
    assert ("test", "tests/oracle/pytorch_binding.sh") in tiers


def test_each_compiled_test_is_in_a_tier(root, tiers):
    programs = {program.removesuffix(".fake") for _, program in tiers}
    sources = [path.relative_to(root) for path in (root / "tests").rglob("*_test.c*")]
    assert sources
    assert [s for s in sources if f"build/release/{s.with_suffix('')}" not in programs] == []


def test_each_python_file_of_the_old_harness_is_used(root):
    """The tiers find scripts and pytest files. Any other Python file needs a caller."""
    for path in [*root.glob("tests/e2e/*.py"), *root.glob("tests/oracle/*.py")]:
        if not path.name.startswith("test_"):
            users = subprocess.run(
                ["grep", "-rlE", "--exclude-dir=__pycache__", f"--exclude={path.name}",
                 rf"\b{path.stem}\.py|(from|import) {path.stem}\b", "tests", "bench"],
                cwd=root, capture_output=True, text=True, check=False)
            assert users.stdout, f"nothing runs or imports {path}"


@pytest.mark.parametrize("table", ["costs.txt", "skips.txt"])
def test_each_row_names_a_program(root, tiers, table):
    programs = [program for _, program in tiers]
    for line in (root / "tests" / table).read_text().splitlines():
        glob = line.split("|")[0].strip()
        assert not glob or glob.startswith("#") or fnmatch.filter(programs, glob), line


GOOD = 'echo "2 passed, 0 failed, 1 skipped"'


@pytest.mark.parametrize("quick, other, closing", [
    (GOOD, GOOD, "4 passed, 0 failed, 2 skipped"),
    ('echo "1 passed, 2 failed, 0 skipped"; false', GOOD, "3 passed, 2 failed, 1 skipped"),
    ("echo lint: ruff failed; false", GOOD, "0 passed, 1 failed, 0 skipped"),
    (GOOD, "true", "2 passed, 1 failed, 1 skipped"),
    (GOOD, f"{GOOD}; false", "4 passed, 1 failed, 2 skipped"),
], ids=["green", "failed test", "failed lint", "no test ran", "failure after the tests"])
def test_ci_sums_both_tiers_in_strict_mode(root, tmp_path, quick, other, closing):
    shutil.copytree(root / ".ci", tmp_path / ".ci")
    strict = '@[ "$$CI $$VIADUCT_TEST_SEED" = "true 1" ]'
    (tmp_path / "Makefile").write_text(
        f"test:\n\t{strict}\n\t@{quick}\ntest-all:\n\t{strict}\n\t@{other}\n")
    done = subprocess.run([tmp_path / ".ci/run"], capture_output=True, text=True, check=False,
                          env={"PATH": os.environ["PATH"], "VIADUCT_TEST_SEED": "fresh"})
    assert done.stdout.splitlines()[-1] == closing
    assert (done.returncode == 0) == (", 0 failed" in closing)


def test_failed_install_is_a_failure(root, tmp_path):
    for name in ("pins.sh", "constraints.txt", "oracle/venv.sh", "oracle/pytorch.sh"):
        (tmp_path / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / "tests" / name, tmp_path / "tests" / name)
    env = {**os.environ, "CI": "", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path),
           "TEST_RESULTS": str(tmp_path / "results.jsonl")}
    done = subprocess.run([root / "tests/run.sh", tmp_path / "tests/oracle/pytorch.sh"], env=env,
                          capture_output=True, text=True, check=False)
    assert "No matching distribution" in done.stdout or "ResolutionImpossible" in done.stdout
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, "0 passed, 1 failed, 0 skipped")
    assert not list(tmp_path.glob("build/venv-oracle/complete-*"))
