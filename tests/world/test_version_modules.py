"""Modules outside the script's folder belong to a version too, and the export reads the version."""
import contextlib
import os
import signal
import sys
import types

import harness
import pytest
from world.runs import World
from world.test_saved_model import SAVES
from world.test_versions import PROGRAM, Steered

from viaduct.world.version import imported, pinned

OUTSIDE = PROGRAM.replace(
    "import words", "sys.path.append(os.environ['LIBRARY']); from library import words")


def library(folder, name):
    (folder / "library").mkdir(parents=True, exist_ok=True)
    (folder / "library/words.py").write_text(f"NAME = {name}\n")
    return {"LIBRARY": str(folder)}


def test_only_the_users_unchanged_modules_are_kept(tmp_path, monkeypatch):
    names = "own.py", "generated.py", "other.py", "venv/site-packages/installed.py"
    for name in names:
        (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text("old")
        os.utime(path, None if name == "generated.py" else (1, 1))
        monkeypatch.setitem(sys.modules, path.stem, types.SimpleNamespace(__file__=str(path)))
    found = imported.own_modules()
    assert not found.keys() & {"generated", "installed", "os", "pytest", "viaduct"}
    found = {name: found[name] for name in ("own", "other")}
    (tmp_path / "other.py").write_text("what a container has not seen")
    run, argv = str(tmp_path / "run"), ["train.py"]
    assert imported.keep(run, argv, found) == found and not os.path.exists(run)     # it has joined
    (tmp_path / "run/state/versions/2").mkdir(parents=True)
    (tmp_path / "run/state/version").write_text("2 0\n")
    imported.keep(run, argv, found)
    assert not pinned.pin(run, argv, None, run)
    (tmp_path / "own.py").write_text("new")
    ((path, copy),) = pinned.pin(run, argv, None, run).items()
    assert (path, (tmp_path / copy).read_text()) == (str(tmp_path / "own.py"), "old")


@pytest.mark.full
@pytest.mark.parametrize("program", ["train.py", "run.sh"])
def test_a_package_beside_the_script_follows_the_versions(workspace, program):
    world = Steered(workspace, hub=False, program=OUTSIDE,
                    worker={"env": library(workspace, "'first'")})
    (world.code / "run.sh").write_text(f'#!/bin/sh\nexec python3 {world.code}/train.py "$@"\n')
    (world.code / "run.sh").chmod(0o755)
    named = f"worker.program={world.code / program}"
    run = world.start(named)
    world.saved()
    assert "nothing differs" in world.apply()
    library(workspace, "'second'")
    for pid in harness.below(workspace):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/cmdline") as file:
            if file.read().split("\0")[1].endswith("train.py"):
                os.kill(pid, signal.SIGKILL)
                break
    world.wait_for(lambda: world.notices(pinned.NOTICE))
    world.trains("first", "a", "b")
    assert "library/words.py has changed" in world.apply()
    world.trains("second", "a", "b")
    library(workspace, "(")
    assert "words.py has a syntax error" in world.apply(code=2)
    library(workspace, "mistyped")
    assert "NameError" in world.apply(code=3)
    world.trains("second", "a", "b")
    world.viaduct("stop", world.dir)
    world.ends(run, status="stopped")
    library(workspace, "'third'")
    run = world.start("--resume", named)
    world.trains("third", "a", "b")
    world.finish(run)
    assert not world.notices("files_differ")


@pytest.mark.full
def test_a_package_that_a_joined_site_lacks_is_named(workspace):
    local = {"name": "a", "via": "local", "ranks": 1, "threads": 1,
             "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
    world = Steered(workspace, hub=False, program=OUTSIDE, coordinator={"door": "a"},
                    sites=[local, {"name": "b", "via": "join", "ranks": 1, "threads": 1}])
    run = world.start(**library(workspace / "here", "'first'"))
    b = world.join("b", **library(workspace / "there", "'first'"))
    world.saved()
    library(workspace / "here", "'second'")
    assert "here/library/words.py has changed, but the joined sites" in world.apply(code=2)
    assert not world.notices("files_differ")
    world.apply("--force")
    world.wait_for(lambda: world.notices("files_differ"))
    (text,) = world.notices("files_differ")
    assert "here/library/words.py differs between site a and site b" in text
    library(workspace / "there", "'second'")
    assert "add --force" in world.apply()
    world.apply("--force")
    world.trains("second", "a", "b")
    world.finish(run, b)


MODEL = """import torch
class Net(torch.nn.Linear):
    def forward(self, x):
        return SIGN * super().forward(x)
SIGN = {}
"""
GIVES = """import torch, model
def export():
    return {"model": model.Net(1, 2),
            "eval": [(torch.tensor([x]), int(x > 0)) for x in (-1.0, 1.0, 2.0, 3.0)]}
"""


def test_the_export_has_the_code_that_has_trained(workspace):
    def accuracy():
        return harness.report(world.dir)["export"]["models"][0]["score"]

    (code := workspace / "code").mkdir()
    (code / "model.py").write_text(MODEL.format(1))
    (code / "gives.py").write_text("def export(): raise NameError")
    edits = {str(code / "model.py"): MODEL.format(-1), str(code / "gives.py"): GIVES}
    (code / "train.py").write_text(
        f"{SAVES}\nfor path, text in {edits!r}.items(): pathlib.Path(path).write_text(text)")
    world = World(workspace, code / "train.py", "safetensors", ranks=(1,), saves="out",
                  export={"script": str(code / "gives.py")})
    assert "warning" not in world.completed()["export"]
    assert accuracy() == 0.75
    assert world.viaduct("export", world.dir).wait() == 0, world.story()
    assert "model.py has changed since the training" in world.terminal()
    assert accuracy() == 0.25
