"""`viaduct join` lists all that its machine lacks, and refuses no machine that has it all."""
import json
import shutil
import subprocess
import sys

import harness
import pytest
from torchrun.runs import World
from torchrun.test_life import Living
from torchrun.trees import write

LARGE = " " * (5 << 20)
PROGRAM = """import os, pathlib, time
import helper
from viaduct.common.messages import place
from viaduct.torchrun import channel
from viaduct.torchrun.entry.watch import GROUPED
from viaduct.torchrun.folder.exchange.journal import Journal, home_of
from viaduct.torchrun.folder.program.watcher import Watcher
pathlib.Path(os.environ[channel.VARIABLE], GROUPED).touch()
here = place.from_environment()
watcher = Watcher(Journal.latest(home_of(here.sites[here.site].name)), here.rank, {})
os.makedirs("out", exist_ok=True)
while not os.path.exists(os.environ["GATE"]):
    watcher.before_step(channel.steps())
    channel.stepped()
    if here.rank == 0 and channel.steps() % 5 == 0:
        pathlib.Path("out/save.json").write_text(str(channel.steps()))
    print("trains", helper.NAME)
    time.sleep(0.1)
"""


class Lacking(World):
    def __init__(self, folder, files, program="train.py", args=(), **worker):
        self.gate = folder / "gate"
        write(folder / "work", {"train.py": PROGRAM, "helper.py": "NAME = 'first'", **files})
        super().__init__(folder, folder / "work" / program if "." in program else program, *args,
                         ranks=(1,), hub=True, saves="out", resume_args=[],
                         worker={"env": {"GATE": str(self.gate)}, **worker})

    def joins(self, *words, cwd=None, before=(), **environment):
        self.wait_for(lambda: "to join as" in self.terminal())
        with (self.folder / "joined").open("w") as out:
            return subprocess.Popen(
                [*before, harness.PROGRAM, "join", "--token", self.dir / "state/tokens/a.token",
                 "--dir", self.folder / "join-a", *words], cwd=cwd or self.site("a"),
                env=harness.environment(**environment), stderr=out)

    def lacks(self, *words, **more):
        """The lines of the one message."""
        code = self.joins(*words, **more).wait(self.patience_s)
        said = (self.folder / "joined").read_text()
        assert code == 4 and said.count("this machine lacks what site a needs:") == 1, said
        assert not list(self.folder.glob("join-a/log/agent*"))
        return [" ".join(line.split()) for line in said.splitlines() if line.startswith("  ")]

    def trains(self, text):
        self.wait_for(lambda: f"trains {text}" in self.output("a"))


def test_one_message_has_all_and_the_same_token_works_afterwards(workspace):
    world = Lacking(workspace, {
        "helper.py": "import far_one\nfrom far_two.part import NAME\nNAME = 'first'",
        "data/big.bin": LARGE, "data/labels.csv": "", "model.bin": LARGE, "cache/a": LARGE},
        inputs=["data", "data/labels.csv", "model.bin", "cache"], local=["cache"])
    run = world.start()
    packages, *inputs = world.lacks(cwd=world.site("hub"))
    assert packages.endswith("cannot import far_one, far_two")
    assert [line.partition(";")[0] for line in inputs] == [
        f"input {world.site('hub') / name}" for name in ("data", "model.bin")]

    write(workspace / "installed", {"far_one.py": "", "far_two/part.py": "NAME = 0"})
    write(world.site("a"), {"../far/big.bin": "a shard", "model.bin": LARGE})
    (world.site("a") / "data").symlink_to("../far")
    mended = {"PYTHONPATH": str(workspace / "installed")}
    site = world.joins(**mended)
    world.trains("first")
    assert (world.site("a") / "data/labels.csv").exists()
    world.gate.touch()
    world.ends(run)
    assert site.wait(60) == 0 and "lacks" not in (workspace / "joined").read_text()


def test_an_override_may_move_an_input_and_a_missing_command_is_listed_too(workspace):
    world = Lacking(workspace, {"data/a": LARGE, "base/a": LARGE}, "trainer", ["data", "base"],
                    inputs=["data", "base"])
    write(workspace / "bin", {"trainer": "#!/bin/sh"})
    (workspace / "bin/trainer").chmod(0o755)
    world.start()
    program, *inputs = world.lacks("worker.args=[/mnt/data, --model=./base/a]")
    assert program.startswith("program trainer is no file") and "no command on the PATH" in program
    assert len(inputs) == 1 and f"{world.site('a')}/base;" in inputs[0]
    assert len(world.lacks("worker.inputs=[]")) == 1


def test_an_input_that_grows_large_stays_at_the_site_over_apply_and_a_rejoin(workspace):
    world = Lacking(workspace, {"data/a.txt": "", "base/a": LARGE}, inputs=["data", "base"])
    write(world.site("a"), {"base/a": LARGE})
    run, site = world.start(), world.joins()
    world.trains("first")
    write(workspace / "work", {"data/big.bin": LARGE, "helper.py": "NAME = 'second'"})
    applied = harness.viaduct("apply", world.dir)
    assert applied.returncode == 0, applied.stderr
    world.trains("second")
    assert (world.site("a") / "data/a.txt").exists()
    site.terminate()
    assert site.wait(60) == 0
    shutil.rmtree(workspace / "join-a/log")
    assert [line.partition(";")[0] for line in world.lacks()] == [f"input {world.site('a')}/data"]
    write(world.site("a"), {"data/big.bin": LARGE})
    world.gate.touch()
    site = world.joins()
    world.ends(run)
    assert site.wait(60) == 0


def absent(folder, files, *words):
    write(folder, files)
    return subprocess.check_output(
        [sys.executable, "-S", "-m", "viaduct.needed_modules", folder,
         *(words or ["src/train.py"])],
        cwd=folder, env={"PYTHONPATH": f"{harness.ROOT}/python:{folder}/site-packages"},
        text=True).partition(":")[2].replace(",", "").split()


@pytest.mark.parametrize("source", [
    "try:\n  import far\nexcept ImportError: pass", "if False:\n  import far",
    "def late():\n  import far", "import sys\nsys.path.append('lib')\nimport far",
    "import sys\nsys.path += ['lib']\nimport far", "import paths\nimport far",
    "import deep.paths\nimport far", "import os\nos.system('install')\nimport far",
    "from sys import path\npath[:0] = ['lib']\nimport far", "from deep import an_attribute",
    "import broken\nimport far", "import __main__, os.path\nfrom __future__ import annotations"])
def test_an_import_that_may_work_is_no_lack(tmp_path, source):
    assert not absent(tmp_path, {
        "src/train.py": source, "src/paths.py": "import site\nsite.addsitedir('lib')",
        "src/deep/paths.py": "import paths", "src/broken.py": "print 1"})


def test_an_installed_package_may_bring_others(tmp_path):
    files = {"src/train.py": "import lab, shipped, gone", "src/site-packages/shipped.py": "",
             "site-packages/lab.py": "import sys; sys.path.append('src/site-packages')"}
    assert absent(tmp_path, files) == ["gone"]


def test_imports_are_followed_through_own_modules_without_running_them(tmp_path):
    files = {"src/train.py": "import os, one\nos.environ.setdefault('A', 'b')\nimport pkg.a, trl",
             "src/pkg/__init__.py": "from . import b\nopen('ran', 'w')",
             "src/pkg/b.py": "import two, pkg", "src/pkg/a.py": "from .space.c import x",
             "src/pkg/space/c.py": "from ..d import y", "src/pkg/d.py": "import three",
             "src/pkg/unused.py": "import four", "src/pkg/__main__.py": "import five"}
    assert absent(tmp_path, files) == ["one", "two", "three", "trl", "torch"]
    assert absent(tmp_path / "src", {}, "-u", "-m", "pkg", "x.py") == ["two", "five"]
    assert absent(tmp_path / "src", {}, "-m", "pkg.a") == ["two", "three"]
    assert not list(tmp_path.rglob("ran"))


def test_a_disk_that_cannot_hold_the_saves_is_listed(workspace):
    world = Living(workspace, [7], hub=True)
    spec = json.loads(world.spec.read_text())
    hub, a, b = spec["sites"]
    world.spec.write_text(json.dumps({**spec, "coordinator": {"door": "a"},
                                      "sites": [{**a, "via": "local", "door": hub["door"]}, b]}))
    world.order(5, 0, "Path('out/model.pt').write_bytes(os.urandom(4_000_000))")
    run, site = world.start(), world.join("b")
    world.at(7, 0)
    world.copied(5)
    world.lose("b", site)
    assert harness.viaduct("token", world.dir, "--site", "b").returncode == 0
    (saves := workspace / "work" / "out").mkdir(exist_ok=True)
    small = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=1m none out && exec "$@"', "sh"]
    assert world.join("b", before=small).wait(60) == 4
    assert (f"saves need at least 4.0 MB more, and the disk of {saves} has 1.0 MB free"
            in world.terminal())
    world.release(7)
    site = world.join("b")
    world.ends(run)
    assert site.wait(60) == 0 and world.terminal().count("this machine lacks what") == 1
