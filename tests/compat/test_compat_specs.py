"""What a release let users do with RUN/spec.yaml and with `slurm render` still works."""
import shlex
import shutil
import subprocess

import harness
import pytest
from releases import TODAY, WITH_PYTHON, cases, release

KEY = "made-up-5f3a9c71d2"


def write_spec(folder, env, **top):
    """Its script writes what it got into the file `seen`."""
    script = folder / "train.sh"
    script.write_text('#!/bin/sh\necho "$MODE|$NOTE|$HF_TOKEN" > seen\nexec "$1"\n')
    script.chmod(0o755)
    return harness.tiny_spec(folder, **{
        "model": None, "data": None, "export": None, "sites": [{"name": "a", "ranks": 1}],
        "train": {"steps": 2, "batch": 8, "lanes": 1},
        "worker": {"program": str(script), "env": env, "folder": str(folder),
                   "args": [str(harness.driver("own_trainer"))]}, **top})


def seen(folder):
    text = (folder / "seen").read_text()
    (folder / "seen").unlink()
    return text.strip()


@pytest.mark.parametrize(("env", "without_run"), [
    ({"MODE": "fast"}, "fast||"),
    ({"MODE": "fast", "HF_TOKEN": "${HF_TOKEN}"}, f"fast||{KEY}"),
    ({"NOTE": "some words", "HF_TOKEN": KEY}, None)])
def test_a_copy_of_the_stored_spec_runs_elsewhere(workspace, monkeypatch, env, without_run):
    spec, copy = write_spec(workspace, env), workspace / "elsewhere/copy.yaml"
    if env.get("HF_TOKEN") == "${HF_TOKEN}":
        monkeypatch.setenv("HF_TOKEN", KEY)
    else:
        monkeypatch.delenv("HF_TOKEN", raising=False)
    TODAY.call("run", spec, "--dir", "run", cwd=workspace)
    wanted, first = seen(workspace), harness.report(workspace / "run")
    copy.parent.mkdir()
    shutil.copy(workspace / "run/spec.yaml", copy)
    assert KEY not in copy.read_text()
    TODAY.call("run", copy, "--dir", "run", cwd=copy.parent)
    assert seen(workspace) == wanted
    assert harness.report(copy.parent / "run")["lineage"] == first["lineage"]
    if without_run:
        shutil.rmtree(workspace / "run")
        TODAY.call("run", copy, "--dir", "run", cwd=workspace)
        assert seen(workspace) == wanted == without_run


@pytest.mark.parametrize("name", cases(WITH_PYTHON))
def test_a_stored_spec_keeps_a_variable_without_braces(workspace, name):
    """Today refuses the user's own spec, but still reads what the release has made of it."""
    folder = workspace / "$work"
    folder.mkdir()
    spec = write_spec(folder, {"MODE": "$fast", "NOTE": "a $HOME b"})
    (folder / "train.sh").write_text('#!/bin/sh\necho "$MODE|$NOTE|$1" > seen\nexit 2\n')
    release(name).call("run", spec, "--dir", "run", "worker.args=[--to=$out]", cwd=workspace,
                       code=None)
    assert seen(folder) == "$fast|a $HOME b|--to=$out"
    assert "needs braces" in TODAY.call("validate", spec, cwd=workspace, code=2).stderr
    TODAY.call("run", "run/spec.yaml", "--dir", "again", cwd=workspace, code=None)
    assert seen(folder) == "$fast|a $HOME b|--to=$out"


@pytest.mark.parametrize("name", cases([*WITH_PYTHON, "today"]))
def test_a_rendered_script_passes_a_literal_secret_on(workspace, name):
    """Today's program runs it, on this host instead of under Slurm."""
    build = TODAY if name == "today" else release(name)
    spec = write_spec(workspace, {}, sites=[{"name": "a", "ranks": 1, "via": "slurm"}])
    here = workspace / "here"
    here.write_text(f'#!/bin/sh\nexec {shlex.quote(str(TODAY.program))} "$@" sites.0.via=local\n')
    here.chmod(0o755)
    done = build.call("slurm", "render", spec, "--dir", "run", "--program", here,
                      f"worker.env.HF_TOKEN={KEY}", cwd=workspace)
    assert (KEY in done.stdout + done.stderr) == build.is_early
    subprocess.run(["bash", "-c", done.stdout], env=TODAY.environment(), check=True, timeout=120)
    assert seen(workspace) == f"||{KEY}"
