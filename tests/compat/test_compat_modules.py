"""The released names of the modules of world/group and world/folder lead to today's modules."""
import importlib
import os
import shutil
import subprocess
import sys

import harness
import pytest
from releases import RELEASES, WITH_TORCHRUN

from viaduct.world import moved

PYTHON = harness.ROOT / "python"
PACKAGES = ("viaduct/world/group", "viaduct/world/folder")
# Release 0.4.0 has removed these two, and no module has their functions.
REMOVED = {"viaduct.world.folder.delivery", "viaduct.world.folder.joining"}


def modules_of(release):
    paths = subprocess.check_output(
        ["git", "ls-tree", "-r", "--name-only", RELEASES[release],
         *(f"python/{package}" for package in PACKAGES)], cwd=harness.ROOT, text=True).split()
    return {path.removeprefix("python/").removesuffix(".py").replace("/", ".")
            for path in paths if path.endswith(".py") and not path.endswith("__.py")}


def python(*words, package=PYTHON):
    return subprocess.run([sys.executable, *words], env={**os.environ, "PYTHONPATH": str(package)},
                          capture_output=True, text=True, check=False)


@pytest.mark.parametrize("release", WITH_TORCHRUN)
def test_each_released_name_is_the_module_of_today(release):
    names = modules_of(release) - REMOVED
    assert len(names) > 40
    for name in sorted(names):
        package, _, last = name.rpartition(".")
        module = importlib.import_module(name)
        assert module.__name__.startswith(f"{package}.") and module.__name__.endswith(f".{last}")
        assert module is sys.modules[module.__spec__.name] is getattr(sys.modules[package], last)
        assert module.__file__ == f"{PYTHON / module.__name__.replace('.', '/')}.py"


def test_the_table_names_real_files_and_hides_none():
    for package, places in moved.MOVED.items():
        folder = PYTHON / "viaduct/world" / package
        for place, modules in places.items():
            for module in modules:
                assert (folder / place / f"{module}.py").is_file()
                assert not (folder / f"{module}.py").exists()
                assert not (folder / module / "__init__.py").exists()


@pytest.mark.parametrize("statement", [
    "import viaduct.world.folder.entries; Entry = viaduct.world.folder.entries.Entry",
    "from viaduct.world.folder import entries; Entry = entries.Entry",
    "from viaduct.world.folder.entries import Entry",
    r"import pickle; Entry = pickle.loads(b'cviaduct.world.folder.entries\nEntry\n.')"])
def test_an_old_name_may_be_the_first_import(statement):
    done = python("-c", f"{statement}\nfrom viaduct.world.folder.files import entries as new\n"
                        "assert Entry is new.Entry")
    assert done.returncode == 0, done.stderr


def test_an_unknown_name_is_still_an_error():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("viaduct.world.group.stored")


def test_the_packages_import_none_of_their_modules():
    done = python("-c", "import sys, viaduct.world.group, viaduct.world.folder\n"
                        "print(*sorted(each for each in sys.modules if '.world.' in each))")
    assert done.stdout.split() == [f"viaduct.world.{each}" for each in ("folder", "group", "moved")]


def test_an_installation_over_an_earlier_one_and_a_command_with_an_old_name(tmp_path):
    shutil.copytree(PYTHON / "viaduct", tmp_path / "viaduct",
                    ignore=shutil.ignore_patterns("__pycache__"))
    folder = tmp_path / "viaduct/world/folder"
    (folder / "names.py").write_text("raise SystemExit('the file of the earlier release ran')\n")
    with open(folder / "files/names.py", "a") as file:
        file.write("import sys\nprint(__name__, *sys.argv[1:])\n")
    done = python("-m", "viaduct.world.folder.names", "word", package=tmp_path)
    assert (done.returncode, done.stdout) == (0, "__main__ word\n"), done.stderr
    done = python("-c", "import viaduct.world.folder.names", package=tmp_path)
    assert (done.returncode, done.stdout) == (0, "viaduct.world.folder.files.names\n"), done.stderr
