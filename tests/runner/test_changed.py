"""`make test-changed` finds the tests of each folder, and tests/folders.txt forgets nothing."""
import fnmatch
import os
import shutil
import subprocess
import sys

import pytest


@pytest.fixture
def changed(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    return __import__("changed")


@pytest.fixture(scope="module")
def programs(root):
    listed = subprocess.check_output(["make", "-s", "test-list"], cwd=root, text=True)
    return [line.split()[1] for line in listed.splitlines() if line.startswith("test")]


@pytest.fixture(scope="module")
def files(root):
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=root)
    return [path for path in listed.decode().splitlines() if (root / path).exists()]


def test_each_row_names_files_and_programs(changed, programs, files):
    sources = list(map(changed.source_of, programs))
    for beginning, patterns in changed.read_folders().items():
        assert any(path.startswith(beginning) for path in files), beginning
        assert [pattern for pattern in patterns if not fnmatch.filter(sources, pattern)] == []


def test_each_folder_has_a_row_and_each_program_a_folder(changed, programs, files):
    folders = changed.read_folders()
    tops = {path.split("/")[0] + "/" for path in files if "/" in path} - {"tests/", "lib/"}
    tops |= {"/".join(path.split("/")[:2]) + "/" for path in fnmatch.filter(files, "lib/*/*")}
    packages = {path.removesuffix("__init__.py")
                for path in fnmatch.filter(files, "python/viaduct/*/__init__.py")
                if path.count("/") == 3}
    assert (tops | packages) - set(folders) == set()
    sources = list(map(changed.source_of, programs))
    product = [beginning + "file" for beginning in folders if not beginning.startswith("tests/")]
    assert set(sources) - changed.chosen(product, sources, folders, {}) == set()


FILES = {
    "tests/folders.txt": "net/ | e2e/door.sh\npy/ | a/*\npy/b/ | b/*\ndocs/ | test_docs.py",
    "tests/e2e/door.sh": "python3 door.py", "tests/e2e/door.py": 'driver("impostor")',
    "tests/e2e/impostor.c": "", "tests/e2e/other.sh": "# as door.py",
    "tests/unit/net/link_test.c": '#include "tests/unit/unit.h"  // job.py',
    "tests/unit/unit.h": "",
    "tests/a/test_one.py": "from a import rig", "tests/a/test_two.py": '"""See job.py."""',
    "tests/a/rig.py": "JOB = 'job.py'", "tests/a/job.py": "", "tests/a/conftest.py": "",
    "tests/b/test_b.py": "", "tests/b/input.bin": "", "tests/test_docs.py": "",
    "net/link.c": "int link;", "net/README.md": "", "py/a.py": "", "py/b/b.py": "", "LICENSE": "",
}
UNITS = ["build/asan/tests/unit/net/link_test", "build/release/tests/unit/net/link_test"]
A = ["tests/a/test_one.py", "tests/a/test_two.py"]
B, DOOR, DOCS = ["tests/b/test_b.py"], ["tests/e2e/door.sh"], ["tests/test_docs.py"]
PROGRAMS = [*UNITS, *A, *B, *DOOR, "tests/e2e/other.sh", *DOCS]


class Clone:
    def __init__(self, root, folder):
        self.folder = folder
        shutil.copytree(root / "tests/runner", folder / "tests/runner",
                        ignore=shutil.ignore_patterns("test_*", "__pycache__"))
        rows = "".join(f"{program} | 1 | 1\n" for program in PROGRAMS)
        for path, text in {**FILES, "tests/costs.txt": rows}.items():
            self.append(path, text)
        self.git("init", "-q")
        self.commit()

    def append(self, path, text="\n# changed\n"):
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.folder / path).open("a") as file:
            file.write(text)

    def git(self, *words):
        subprocess.run(["git", "-c", "user.name=test", "-c", "user.email=test@localhost",
                        "-c", "commit.gpgsign=false", *words], cwd=self.folder, check=True)

    def commit(self):
        self.git("add", "-A")
        self.git("commit", "-qm", "change")

    def chosen(self, commit="HEAD", more=()):
        return subprocess.check_output(
            [sys.executable, "-B", "tests/runner/changed.py", commit, *PROGRAMS, *more],
            cwd=self.folder, text=True).split()


@pytest.fixture
def clone(root, tmp_path):
    return Clone(root, tmp_path)


@pytest.mark.parametrize("path, wanted", [
    ("net/link.c", UNITS + DOOR), ("net/new file.c", UNITS + DOOR), ("py/a.py", A),
    ("py/b/b.py", B), ("net/README.md", DOCS), ("LICENSE", []),
    ("tests/unit/net/link_test.c", UNITS), ("tests/a/test_one.py", A[:1]),
    ("tests/a/job.py", A[:1]), ("tests/a/conftest.py", A), ("tests/e2e/impostor.c", DOOR),
    ("tests/b/input.bin", B), ("tests/unit/unit.h", UNITS), ("tests/costs.txt", [])])
def test_a_change_chooses_its_tests(clone, path, wanted):
    clone.append(path)
    assert clone.chosen() == wanted


def test_commits_moves_and_programs_without_costs_count(clone):
    assert clone.chosen() == []
    assert clone.chosen(more=["tests/new.sh"]) == ["tests/new.sh"]
    clone.git("mv", "net/link.c", "py/b/link.c")
    clone.commit()
    assert (clone.chosen(), clone.chosen("HEAD~")) == ([], UNITS + B + DOOR)


def test_a_python_helper_of_this_clone_chooses_no_c_unit(changed, root, files):
    used = {path: changed.references(path, (root / path).read_text()) for path in files
            if path.startswith("tests/") and path.endswith((".py", ".sh", ".c", ".h"))}
    users = changed.with_users("tests/e2e/harness.py", used)
    assert {"tests/e2e/kills.sh", "tests/torchrun/test_life.py"} <= users
    assert not fnmatch.filter(users, "*.[ch]")


def test_an_unknown_commit_is_refused(root):
    env = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    done = subprocess.run(["make", "-n", "test-changed", "SINCE=no-such-commit"], cwd=root, env=env,
                          capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "no-such-commit" in done.stderr and not done.stdout
