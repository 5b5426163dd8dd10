"""A fault in a new file turns `make lint` red, and the same fault in an old file does not."""
import os
import shutil
import subprocess

import pytest

# checker: a new file, an old file, the fault, what the checker prints about it
FAULTS = {
    "ruff": ("tests/planted.py", "tests/prose.py", "print(undefined_name)\n", "F821"),
    "mypy": ("python/viaduct/planted.py", "python/viaduct/library.py", 'PLANTED: int = "one"\n',
             "[assignment]"),
    "shellcheck": ("tests/planted.sh", "tests/deps.sh", "#!/bin/sh\nrm $1\n", "SC2086"),
    "clang-tidy": ("tests/unit/base/planted.c", "lib/base/training/lanes.c",
                   "int planted(void)\n{\n    int *none = 0;\n    return *none;\n}\n",
                   "NullDereference"),
}


def call(folder, *words):
    env = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    return subprocess.run(words, cwd=folder, env=env, text=True, check=False,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def git(folder, *words):
    done = call(folder, "git", "-c", "user.name=test", "-c", "user.email=test@localhost",
                "-c", "commit.gpgsign=false", *words)
    assert done.returncode == 0, done.stdout
    return done.stdout.strip()


@pytest.fixture(scope="module")
def copy(root, tmp_path_factory):
    """The work tree in a clone where all of it counts as old, so that only the plants take time."""
    copy = tmp_path_factory.mktemp("checkers") / "copy"
    git(root, "clone", "-q", "--shared", "--no-checkout", ".", copy)
    for name in git(root, "ls-files", "-z", "-co", "--exclude-standard").split("\0"):
        if (root / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(root / name, copy / name)
    git(copy, "add", "-A")
    git(copy, "replace", "833f3ff", git(copy, "commit-tree", "-m", "old", git(copy, "write-tree")))
    git(copy, "commit", "-q", "--allow-empty", "-m", "work tree")
    git(copy, "tag", "clean")
    (copy / "build").mkdir()
    (copy / "build/venv-oracle").symlink_to(root / "build/venv-oracle")
    return copy


@pytest.fixture
def scratch(copy):
    yield copy
    git(copy, "reset", "-q", "--hard", "clean")
    git(copy, "clean", "-qfd")


@pytest.mark.parametrize("committed", [False, True], ids=["untracked", "committed"])
@pytest.mark.parametrize("checker", FAULTS)
def test_fault_in_a_new_file_fails(scratch, checker, committed):
    new, _, fault, finding = FAULTS[checker]
    (scratch / new).write_text(fault)
    if committed:
        git(scratch, "add", new)
        git(scratch, "commit", "-qm", "plant")
    done = call(scratch, "make", "lint")
    assert done.returncode != 0
    assert [line for line in done.stdout.splitlines() if line.startswith("lint:")] == [
        f"lint: {checker} failed"]
    assert any(new in line and finding in line for line in done.stdout.splitlines())


def test_old_files_are_exempt_also_when_new_ones_use_them(scratch):
    for _, old, fault, _ in FAULTS.values():
        with (scratch / old).open("a") as file:
            file.write(fault)
    git(scratch, "mv", FAULTS["clang-tidy"][1], "lib/base/text")
    (scratch / "python/viaduct/planted.py").write_text("from . import run\n\nprint(run)\n")
    (scratch / "lib/base/planted.c").write_text('#include "lib/base/training/lanes.h"\n')
    (scratch / "tests/untyped.py").write_text('def untyped(a):\n    b: int = ""\n    return a, b\n')
    done = call(scratch, "make", "lint-new")
    assert done.returncode == 0, done.stdout


def test_shallow_clone_fails(copy, tmp_path):
    git(tmp_path, "clone", "-q", "--depth", "1", copy.as_uri(), "shallow")
    done = call(tmp_path / "shallow", "make", "lint")
    assert done.returncode != 0 and "git fetch --unshallow" in done.stdout
