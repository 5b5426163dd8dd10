"""The caches serve a clone in another folder, and never hide a changed input."""
import os
import shutil
import subprocess
import sys

import pytest
from runner import cache

SOURCES = {
    ".clang-tidy": "Checks: '-*,clang-analyzer-core.*'\nWarningsAsErrors: '*'\n",
    "src/a.c": '#include "a.h"\nint f(int n) { return n / (OWN * SYSTEM * FLAG) + 77; }\n',
    "src/a.h": "#include <system.h>\n#define OWN 1\n",
    "system/system.h": "#define SYSTEM 1\n",
}
STRICTER = "Checks: '-*,readability-magic-numbers'\nWarningsAsErrors: '*'\n"


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_CACHE", str(tmp_path / "cache"))


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    return folder


@pytest.fixture
def tidy(root, tmp_path, monkeypatch):
    """Checks a clone with some changes. Returns the exit code, and whether clang-tidy ran."""
    write(tmp_path, {
        "bin/clang-tidy-22": f'#!/bin/sh\necho ran\nexec {shutil.which("clang-tidy-22")} "$@"\n'})
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)

    def check(clone, changes=None, flag=1):
        done = subprocess.run(
            [sys.executable, root / "tests/runner/tidy.py", "src/a.c", "-I.", "-isystem", "system",
             f"-DFLAG={flag}"], cwd=write(tmp_path / clone, {**SOURCES, **(changes or {})}),
            capture_output=True, text=True, check=False)
        return done.returncode, done.stdout.startswith("ran")
    assert check("first") == (0, True)
    return check


def test_tidy_runs_again_only_for_other_flags_or_another_version(tidy, tmp_path):
    assert tidy("second") == (0, False)
    assert tidy("second", flag=0) == (1, True)
    os.utime(tmp_path / "bin/clang-tidy-22", (1, 1))
    assert tidy("second") == (0, True)


@pytest.mark.parametrize("name, text", [
    ("src/a.c", '#include "missing.h"\n'), ("src/a.h", SOURCES["src/a.h"].replace("1", "0")),
    ("system/system.h", "#define SYSTEM 0\n"), ("system.h", "#define SYSTEM 0\n"),
    (".clang-tidy", STRICTER), ("src/.clang-tidy", STRICTER),
], ids=["source", "header", "system header", "nearer header", "config", "nearer config"])
def test_tidy_sees_a_change_each_time(tidy, name, text):
    assert [tidy("first", {name: text}) for _ in range(2)] == [(1, True)] * 2


def test_compiles_are_shared_until_a_header_changes(root, tmp_path):
    def hits(clone, changes):
        folder, ccache = write(tmp_path / clone, {**SOURCES, **changes}), root / "tests/ccache.sh"
        subprocess.check_call([ccache, "gcc", "-g", "-isystem", "system", "-DFLAG=1", "-MMD", "-c",
                               "src/a.c"], cwd=folder)
        lines = subprocess.check_output([ccache, "ccache", "--print-stats"], text=True).splitlines()
        return sum(int(line.split()[1]) for line in lines if "_cache_hit" in line)

    changed = {"system/system.h": "#define SYSTEM 2\n"}
    assert [hits("first", {}), hits("second", {}), hits("third", changed)] == [0, 1, 1]


def test_an_environment_moves_to_another_clone(root, tmp_path, monkeypatch):
    monkeypatch.delenv("PIP_CONSTRAINT", raising=False)
    files = {name: (root / name).read_text()
             for name in ("tests/cached_venv.sh", "tests/runner/cache.py")}
    files["tests/oracle/venv.sh"] = """bin=$PWD/build/venv-oracle/bin; [ -e $bin ] && exit
        mkdir -p $bin; echo "#!$bin/python" >$bin/tool; echo installed"""

    def installs(clone, pins):
        folder = write(tmp_path / clone, {**files, "tests/constraints.txt": pins})
        said = subprocess.check_output([folder / "tests/cached_venv.sh", "lint"], text=True)
        scripts = folder / "build/venv-oracle/bin"
        assert (scripts / "tool").read_text() == f"#!{scripts}/python\n"
        return "installed" in said

    assert installs("a", "x==1") and not installs("b", "x==1") and installs("c", "x==2")


def test_a_larger_environment_replaces_only_an_untouched_smaller_one(root, tmp_path, monkeypatch):
    monkeypatch.delenv("PIP_CONSTRAINT", raising=False)
    files = {name: (root / name).read_text()
             for name in ("tests/cached_venv.sh", "tests/runner/cache.py", "tests/constraints.txt")}
    files["tests/oracle/venv.sh"] = """venv=$PWD/build/venv-oracle; to=$venv/lib/py/site-packages
        mkdir -p $venv/bin $to; echo "#!$venv/bin/python" >$venv/bin/tool
        for group; do [ -e $to/$group ] || { touch $to/$group; echo $group; }; done"""

    def installs(clone, *groups):
        folder = write(tmp_path / clone, files)
        return subprocess.check_output([folder / "tests/cached_venv.sh", *groups]).decode().split()

    assert (installs("a", "small"), installs("a", "small", "large")) == (["small"], ["large"])
    assert installs("b", "small") + installs("b", "small", "large") + installs("b", "small") == []
    assert (tmp_path / "b/build/venv-oracle/lib/py/site-packages/large").exists()
    assert installs("c", "small") == []
    own = tmp_path / "c/build/venv-oracle/lib/py/site-packages/own"
    own.touch()
    assert installs("c", "small", "large") == ["large"] and own.exists()


def test_the_entry_that_was_used_longest_ago_goes(tmp_path, monkeypatch):
    monkeypatch.setitem(cache.LIMITS_MB, "fuzz", 1)
    folder = write(tmp_path / "folder", {"file": "x" * 400_000})
    used, unused, new = (cache.Entry("fuzz", key) for key in "abc")
    for time_s, entry in enumerate((used, unused)):
        entry.save(folder)
        os.utime(entry.path, (time_s, time_s))
    assert used.restore(tmp_path / "copy") and (tmp_path / "copy/file").read_text() == "x" * 400_000
    new.save(folder)
    assert sorted(new.path.parent.iterdir()) == [used.path, new.path]


def test_a_cut_entry_restores_nothing(tmp_path):
    entry = cache.Entry("fuzz", "a")
    entry.save(write(tmp_path / "folder", {"file": "x" * 100_000}))
    os.truncate(entry.path, 50_000)
    assert not entry.restore(tmp_path / "copy") and not (tmp_path / "copy").exists()


def test_a_cache_that_cannot_be_written_only_costs_time(tidy, tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_CACHE", str(tmp_path / "first/src/a.c"))
    assert tidy("second") == (0, True)
