"""`rehearse` and `plan` leave the user's files alone, and nothing repeats a script's secret."""
import json
import os
import shutil
import subprocess

import harness
import pytest
from loop import own_runs

TOKEN = "hf-made-up-4c1d9e07"
NOBODY = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]


def project(folder, *args, outlying=True):
    """The working folder has a name that the options of a mount cannot hold."""
    work, code = folder / "work,a:b", folder / "code"
    output, linked = (folder / "output", folder / "far") if outlying else (work / "output",) * 2
    for each in (work / "results", code, output, linked, folder / "data", folder / "../tmp"):
        each.mkdir(parents=True, exist_ok=True)
    for each in (work, code, output, linked):
        (each / "best.pt").write_text("a week of training")
    for name, text in (("log.csv", "old\n"), ("results/last.pt", "old"),
                       ("../data/rows.txt", "rows")):
        (work / name).write_text(text)
    (work / "linked").symlink_to(linked)
    script = shutil.copy(own_runs.HERE / "saving_script.py", code)
    return own_runs.write_spec(folder, script, ranks=(1,), worker={
        "program": str(script), "folder": str(work), "args": [str(output), *args],
        "env": {"HUB_TOKEN": TOKEN}})


def files(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def viaduct(folder, *args, **env):
    done = harness.viaduct(*args, timeout=4 * own_runs.TIMEOUT_S,
                           env=harness.environment(TMPDIR=str(folder / "tmp"), **env))
    assert TOKEN not in done.stdout + done.stderr
    return done


def test_a_rehearsal_changes_no_file(workspace, forked_in_overlay):
    """Needs the right to mount an overlay."""
    spec = project(workspace / "home")
    before = files(spec.parent)
    done = viaduct(workspace, "rehearse", spec)
    assert done.stdout.startswith("same"), done.stderr
    assert "are discarded" in done.stderr
    assert files(spec.parent) == before
    assert not list((workspace / "tmp").glob("viaduct-[rs]*-??????"))


def test_without_an_overlay_the_script_runs_in_a_copy(workspace):
    spec = project(workspace / "home", outlying=False)
    before = files(spec.parent)
    done = viaduct(workspace, "plan", spec, "--json", VIADUCT_OVERLAY="off")
    assert json.loads(done.stdout)["steps"] == 6, done.stdout
    assert "runs in a copy" in done.stderr
    assert "viaduct-scratch" not in done.stdout
    assert files(spec.parent) == before
    assert not list((workspace / "tmp").glob("viaduct-scratch-*"))


def test_a_folder_that_is_too_large_to_copy_is_refused(workspace):
    spec = project(workspace / "home")
    os.truncate(spec.parent / "code/best.pt", 3 * 10**9)
    done = viaduct(workspace, "rehearse", spec, VIADUCT_OVERLAY="off")
    assert done.returncode == 2
    assert "--in-place" in done.stderr


@pytest.mark.parametrize("option", ["--json", "--in-place"])
def test_as_an_ordinary_user(workspace, program, option):
    """With an overlay or with a copy, as this host allows. Needs root."""
    work = workspace / "work"
    for each in (work, workspace / "tmp"):
        each.mkdir()
    (work / "best.pt").write_text("old")
    script = work / "train.sh"
    script.write_text("#!/bin/sh\n# python\necho new > best.pt\n"
                      "echo \"$(id -u) $(cat best.pt)\"\n")
    script.chmod(0o755)
    spec = own_runs.write_spec(workspace, script, ranks=(1,),
                               worker={"program": str(script), "folder": str(work)})
    own = shutil.copy(program, workspace)       # the clone may lie in root's home
    subprocess.run(["chown", "-R", "65534:65534", workspace], check=True)
    done = subprocess.run([*NOBODY, own, "plan", spec, option], capture_output=True, text=True,
                          env=harness.environment(TMPDIR=str(workspace / "tmp")), check=True,
                          cwd=work)
    assert "65534 new" in done.stdout
    assert (work / "best.pt").read_text() == ("new\n" if option == "--in-place" else "old")
    assert not list((workspace / "tmp").iterdir())


def test_an_exception_does_not_spread_the_secret(workspace):
    spec, run = project(workspace / "home", "raise"), workspace / "run"
    done = viaduct(workspace, "run", spec, "--dir", run)
    assert "PermissionError: 401 for '[HUB_TOKEN]*" in harness.report(run)["error"], done.stderr
    assert [path.name for path, text in files(run).items() if text and TOKEN.encode() in text] == [
        "private"]
