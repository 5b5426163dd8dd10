"""Modules outside the script's folder belong to a version too, and the export reads the version."""
import contextlib
import os
import signal
import subprocess
import sys
import types

import harness
import pytest
from torchrun.runs import World
from torchrun.test_saved_model import SAVES
from torchrun.test_versions import PROGRAM, Steered, _image

from viaduct.torchrun.entry.command import HOOK
from viaduct.torchrun.equal.inputs import Inputs
from viaduct.torchrun.version import imported, pinned, reading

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
    assert not found.keys() & {"installed", "os", "pytest", "viaduct"}
    found = {name: found[name] for name in ("own", "other", "generated")}
    (tmp_path / "other.py").write_text("what a container has not seen")
    run, argv = str(tmp_path / "run"), ["train.py"]
    assert set(imported.keep(run, argv, found, 2)[0]) == {"own", "other"}
    assert not os.path.exists(run)      # as at a joined site
    (tmp_path / "run/state/versions/2").mkdir(parents=True)
    (tmp_path / "run/state/version").write_text("2 0\n")
    imported.keep(run, argv, found, 2)
    assert not pinned.pin(run, argv, None, run).edited
    (tmp_path / "own.py").write_text("new")
    ((path, copy),) = pinned.pin(run, argv, None, run).edited.items()
    assert (path, (tmp_path / copy).read_text()) == (str(tmp_path / "own.py"), "old")
    (tmp_path / "own.py").unlink()
    assert list(pinned.pin(run, argv, None, run).edited) == [path]
    monkeypatch.setenv("VIADUCT_SITE", "one-with-other-disks")
    assert not pinned.pin(run, argv, None, run).edited


def test_modules_beyond_the_limits_are_named(tmp_path, monkeypatch):
    def notice(**sizes):
        for name, size in sizes.items():
            (path := tmp_path / f"{name}.py").write_text("#" * size)
            os.utime(path, (1, 1))
            modules[name] = types.SimpleNamespace(__file__=str(path))
        with monkeypatch.context() as patch:
            patch.setattr(imported, "sys", types.SimpleNamespace(modules=modules))
            found = imported.own_modules()
        pins = pinned.pin(run, argv, None, run)
        told = []
        inputs = Inputs(types.SimpleNamespace(sites=[], rank=0), None, argv, None,
                        lambda *given: told.append(given), pins)
        for has_stepped in False, True:
            inputs.take_imported(found, has_stepped)
        return told

    modules, run, argv = {}, str(tmp_path / "run"), ["train.py"]
    (state := tmp_path / "run/state/versions/1/state").mkdir(parents=True)
    (state / "script").write_bytes(_image("viaduct-script-1", 0, {"train.py": ""}))
    (tmp_path / "run/state/version").write_text("1 0\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VIADUCT_RUN", run)
    monkeypatch.setattr(imported, "MODULES_MAX", 2)
    assert not notice(train=imported.MODULE_BYTES + 1, fits=imported.MODULE_BYTES)
    ((kind, text),) = notice(large=imported.MODULE_BYTES + 1, second=1, third=1)
    assert kind == "files_edited" and "version lacks large.py, third.py, because" in text
    assert sorted(os.path.basename(path) for path in pinned.pin(run, argv, None, run).code) == [
        "fits.py", "second.py", "train.py"]


LATE = """import ctypes, importlib, multiprocessing, os, pathlib, steered
def child():
    import late
    print("child", late.NAME, flush=True)
if __name__ == "__main__":
    # A person, while the rank starts.
    ctypes.CDLL(None).system(b"rm gone.py; tee train.py late.py steered.py >tried.yaml <edit")
    pathlib.Path("generated.py").write_text("NAME = 'anew'")
    import generated, gone, late
    print(late.NAME, gone.NAME, generated.NAME, importlib.reload(steered).NAME,
          open("tried.yaml").read(), flush=True)
    (process := multiprocessing.get_context("spawn").Process(target=child)).start()
    process.join()
"""


@pytest.mark.parametrize("switch, printed", [("", "old old anew edited old\nchild old\n"),
                                             ("off", "")])
def test_an_edit_after_the_start_stays_out(tmp_path, monkeypatch, switch, printed):
    code = {"train.py": LATE, **{f"{name}.py": "NAME = 'old'"
                                 for name in ("late", "gone", "generated", "steered")}}
    settings = {"tried.yaml": "old", "other.yaml": "old"}
    for number, tried in (1, "old"), (2, "mistyped"):
        (state := tmp_path / f"run/state/versions/{number}/state").mkdir(parents=True)
        (state / "script").write_bytes(_image("viaduct-script-1", 0, code))
        settings["tried.yaml"] = tried
        (state / "configuration").write_bytes(_image("viaduct-configuration-1", 1, settings))
    (tmp_path / "run/state/version").write_text("1 0\n")
    for name, text in {**code, **settings, "edit": "NAME = 'edited'"}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "sitecustomize.py").write_text(
        "import os, viaduct.torchrun.version.reading as r\n"
        "r.VARIABLE in os.environ and r.install()")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(reading.SWITCH, switch)
    pins = pinned.pin("run", ["train.py"], None, str(state))
    argv, variables = pinned.command(["train.py"], pins, str(state))
    path = os.pathsep.join([str(tmp_path), os.path.normpath(f"{HOOK}/../../../..")])
    done = subprocess.run([sys.executable, *argv], text=True, check=False, capture_output=True,
                          env={**os.environ, **variables, "PYTHONPATH": path})
    assert done.stdout == printed, done.stderr
    assert ("No module named 'gone'" if switch else "as the run's version has it") in done.stderr


@pytest.mark.full
@pytest.mark.parametrize("program", ["train.py", "run.sh"])
def test_a_package_beside_the_script_follows_the_versions(workspace, program):
    world = Steered(workspace, hub=False, program=OUTSIDE,
                    worker={"env": library(workspace, "'first'")})
    (world.code / "prepare.py").write_text("import os, sys; sys.path.append('.'); import machine")
    (world.code / "run.sh").write_text(
        f'#!/bin/sh\necho "# $TORCHELASTIC_RESTART_COUNT" >machine.py\n'
        f'python3 {world.code}/prepare.py\n'
        f'exec python3 {world.code}/train.py "$@"\n')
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
    world.wait_for(lambda: world.notices(reading.NOTICE))
    world.trains("first", "a", "b")
    assert "machine" not in world.notices(reading.NOTICE)[0]
    (world.code / "prepare.py").write_text("pass")
    said = world.apply()
    assert "library/words.py has changed" in said and "prepare.py has changed" in said
    world.trains("second", "a", "b")
    library(workspace, "(")
    assert "words.py has a syntax error" in world.apply(code=2)
    library(workspace, "mistyped")
    assert "NameError" in world.apply(code=3)
    world.trains("second", "a", "b")
    (workspace / "library/words.py").unlink()
    assert "ImportError" in world.apply("--force", code=3)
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
                    sites=[local, {"name": "b", "via": "join", "ranks": 1, "threads": 1}],
                    accept=["files_differ"])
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


MODEL = """import json, pathlib, torch
class Net(torch.nn.Linear):
    def forward(self, x):
        return SIGN * super().forward(x)
SIGN = {} * json.loads(pathlib.Path(__file__).with_name("net.json").read_text())
"""
GIVES = """
def export():
    import torch, model
    return {"model": model.Net(1, 2),
            "eval": [(torch.tensor([x]), int(x > 0)) for x in (-1.0, 1.0, 2.0, 3.0)]}
"""


@pytest.mark.parametrize("edited", ["model.py", pytest.param("net.json", marks=pytest.mark.full),
                                    pytest.param("gives.py", marks=pytest.mark.full)])
def test_the_export_has_the_code_that_has_trained(workspace, edited):
    def accuracy():
        return harness.report(world.dir)["export"]["models"][0]["score"]

    is_imported = edited == "gives.py"
    (code := workspace / "code").mkdir()
    (code / "model.py").write_text(MODEL.format(1))
    (code / "net.json").write_text("1")
    (code / "gives.py").write_text(GIVES if is_imported else "def export(): raise NameError")
    edits = {"gives.py": GIVES, edited: {"model.py": MODEL.format(-1), "net.json": "-1",
                                         "gives.py": GIVES.replace("x > 0", "x < 0")}[edited]}
    (code / "train.py").write_text(
        f"{SAVES}\n{'import gives' * is_imported}\nfor name, text in {edits!r}.items():\n"
        "    pathlib.Path('edit').write_text(text)\n"
        f"    __import__('ctypes').CDLL(None).system(f'env -i cp edit {code}/{{name}}'.encode())")
    if is_imported:     # a training names its modules at its first step, and so before any edit
        (code / "train.py").write_text((code / "train.py").read_text().replace(
            "import gives", "import gives, viaduct.torchrun.version.imported as i; i.tell(True)"))
    world = World(workspace, code / "train.py", code / "net.json", ranks=(1,), saves="out",
                  export={"script": str(code / "gives.py")})
    assert f"{edited} as the run's version has it" in world.completed()["export"]["warning"]
    assert accuracy() == 0.75
    assert world.viaduct("export", world.dir).wait() == 0, world.story()
    assert "has changed since the training" in world.terminal() and accuracy() == 0.25


@pytest.mark.full
def test_a_file_that_was_sent_stays_whatever_lies_beside_it(workspace):
    world = Steered(workspace, ranks=(1,))
    (settings := world.code / "settings").mkdir()
    (settings / "a.yaml").write_text("rate: 1")
    (world.code / "train.py").write_text(PROGRAM + "def rate(): open('settings/a.yaml')")
    run, a = world.start(), world.join("a")
    world.saved()
    (settings / "notes.txt").write_text("this makes the folder look like data")
    assert "nothing differs" in (said := world.apply()) and "warning" not in said
    (settings / "a.yaml").write_text("rate: 2")
    world.apply()
    assert (workspace / "join-a/script/settings/a.yaml").read_text() == "rate: 2"
    (world.code / ".gitignore").write_text("a.yaml")
    assert "settings/a.yaml is gone" in world.apply()
    world.finish(run, a)
    assert world.viaduct("clean", workspace / "join-a", "--remove", "run", "--force").wait() == 0
    assert not (workspace / "join-a/state").exists(), world.terminal()


@pytest.mark.full
def test_a_secret_stays_hidden_in_an_edited_spec(workspace):
    secret = "zq81madeupvalue77x"
    world = Steered(workspace, ranks=(1,))
    run = world.start(f"worker.args=[{world.gate}, small, --hook, '${{MY_TOKEN}}']",
                      MY_TOKEN=secret)
    a = world.join("a")
    world.saved()
    own = workspace / "join-a/spec.yaml"
    own.write_text(own.read_text().replace("small", "large"))
    world.name("second")
    world.apply()
    world.trains("second ['large', '--hook'", "a")
    world.finish(run, a)
    assert not [path for path in workspace.rglob("*") if path.is_file()
                and path.stat().st_mode & 0o044 and secret.encode() in path.read_bytes()]


@pytest.mark.full
def test_a_removed_site_stays_for_the_version_before(workspace, forked):
    world = Steered(workspace)
    run, a, b = world.start(), world.join("a"), world.join("b")
    world.saved()
    world.sites("a")
    (world.code / "words.py").write_text("NAME = mistyped\n")
    world.apply(world.spec, code=3)
    world.trains("first [] of 2", "a", "b")
    world.name("second")
    world.apply(world.spec)
    world.wait_for(lambda: b.poll() is not None)
    assert b.returncode == 0
    world.finish(run, a)


@pytest.mark.full
def test_the_others_train_on_if_an_added_site_fails(workspace, forked):
    world = Steered(workspace, program=PROGRAM.replace(
        "import words", "import words\nassert 'LACKS' not in os.environ, 'a package is missing'"))
    run, a, b = world.start(), world.join("a"), world.join("b")
    world.saved()
    world.sites("a", "b", "c")
    world.apply(world.spec)
    c = world.join("c", LACKS="1")
    world.wait_for(lambda: c.poll() is not None)
    assert c.returncode == 3 and "trains on without site c" in world.terminal()
    world.trains("of 2", "a", "b")
    c = world.viaduct("join", "--dir", workspace / "join-c")
    world.trains("of 3", "a", "b", "c")
    world.wait_for(lambda: not list(world.dir.glob("state/versions/added*")))
    world.finish(run, a, b, c)


@pytest.mark.full
def test_a_mend_just_after_a_failed_apply_reaches_no_site(workspace):
    local = {"name": "a", "via": "local", "ranks": 1, "threads": 1,
             "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
    waits = "print('began', flush=1)\nwhile os.path.exists(sys.argv[1] + '-held'): time.sleep(.1)"
    world = Steered(workspace, hub=False, coordinator={"door": "a"},
                    program=PROGRAM.replace("import words", f"{waits}\nimport words"),
                    sites=[local, {"name": "b", "via": "join", "ranks": 1, "threads": 1}])
    run, b = world.start(), world.join("b")
    world.saved()
    script = (world.code / "train.py").read_text()
    (world.code / "train.py").write_text("mistyped\n" + script)
    (held := workspace / "gate-held").touch()
    world.apply(code=3)
    world.wait_for(lambda: world.output("a").count("began") == 2)
    world.name("second")
    held.unlink()
    world.trains("first", "a", "b")
    world.finish(run, b)
    assert "second" not in world.output("a") and not world.notices("files_differ")
