"""A copy of a run directory is another run, and a moved directory is the same run."""
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import harness
import pytest
from compat.releases import release

PROGRAM = """
import pathlib, sys
out = pathlib.Path(__file__).parent / "out"
out.mkdir(exist_ok=True)
(out / "last.txt").write_text(sys.argv[1])
"""
CHANGED = ("worker.args=[second]",)     # no reason to stop, although the program makes no step


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def id_of(run: Path) -> str:
    return (run / "state/job").read_text().strip()


def copy_of(source: Path | str, to: Path, how: str = "-a") -> Path:
    subprocess.run(["cp", how, source, to], check=True)
    return to


def copy_of_live(process: subprocess.Popen, run: Path, to: Path) -> Path:
    paused = [process.pid, *(pid for pid, _ in harness.processes(run))]
    subprocess.run(["kill", "-STOP", *map(str, paused)], check=True)
    try:
        return copy_of(run, to)
    finally:
        subprocess.run(["kill", "-CONT", *map(str, paused)], check=True)


def train(spec: Path, run: Path, steps: int, *words: str | Path, code: int = 0) -> str:
    done = harness.run(spec, run, f"train.steps={steps}", *words)
    assert done.returncode == code, done.stderr
    return done.stderr


@pytest.fixture
def spec(workspace):
    return harness.tiny_spec(workspace, sites=harness.one_site(1), export=None,
                             checkpoint={"every": "2 steps", "keep": 1})


@pytest.fixture
def store(tools, workspace, monkeypatch):
    tools("store")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    return f"checkpoint.to=[rclone://disk/{workspace}/store]"


def test_a_copy_of_a_live_run_neither_reaches_nor_disturbs_it(spec, workspace):
    run, slow = workspace / "run", harness.paced(lane_ms=100)
    process = harness.start(spec, run, "train.steps=100000", "checkpoint.keep=99", failpoint=slow)
    harness.wait_for(lambda: list(run.glob("ckpt/*/step-*/manifest.json")), running=[process])
    copy = copy_of_live(process, run, workspace / "copy")
    assert harness.viaduct("stop", copy).returncode != 0
    steps = harness.step_of(run) + 4
    assert "this is another run" in train(spec, copy, steps, "--resume")
    assert harness.events(copy, "resumed") and id_of(copy) != id_of(run)
    assert "belongs to another run" not in harness.viaduct("audit", copy).stdout
    assert (copy / "state/tls/ca.pem").read_text() != (run / "state/tls/ca.pem").read_text()
    assert process.poll() is None and Path(f"/dev/shm/viaduct-{id_of(run)}-lock").exists()
    assert harness.viaduct("stop", run).returncode == 0
    assert process.wait(harness.TIMEOUT_S) == 0 and not harness.events(run, "dead")


def test_no_copy_touches_the_backups_or_takes_their_place(spec, store, workspace):
    run = workspace / "run"
    train(spec, run, 2, store)
    copy = copy_of(run, workspace / "copy")
    train(spec, run, 4, store, "--resume")
    backups = workspace / "store" / id_of(run)
    before = files(backups) | files(run)
    refused = harness.viaduct("ckpt", "upload", copy)
    assert refused.returncode == 6 and "is a copy of" in refused.stderr

    train(spec, workspace / "restored", 6, store, "--resume")
    train(spec, workspace / "trial", 6, store, "--resume", "--from",
          f"rclone://disk/{backups}")
    train(spec, copy, 6, store, "--resume")
    assert harness.events(copy, "resumed")[-1]["step"] == 2
    assert files(backups) | files(run) == before
    assert len({id_of(workspace / name) for name in ("run", "restored", "trial", "copy")}) == 4
    assert "another run" not in train(spec, run, 6, store, "--resume")
    assert len(os.listdir(workspace / "store")) == 4
    assert len({harness.report(workspace / name)["weights_sha256"]
                for name in ("restored", "trial")}) == 1


def test_a_moved_run_keeps_its_identity(spec, store, workspace):
    train(spec, workspace / "run", 2, store)
    first_id = id_of(workspace / "run")
    renamed = (workspace / "run").rename(workspace / "renamed")
    (workspace / "link").symlink_to(renamed)
    said = train(spec, workspace / "link", 4, store, "--resume")
    assert os.listdir(workspace / "store") == [first_id]

    # Seen from another machine, a copy looks the same. So the earlier backups stay.
    before = files(workspace / "store")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_disk:
        moved = Path(shutil.move(renamed, Path(other_disk, "run")))
        said += train(spec, moved, 6, store, "--resume")
        assert id_of(moved) == first_id and "another run" not in said
    assert before.items() <= files(workspace / "store").items()
    assert "restored step 6" in train(spec, workspace / "again", 8, store, "--resume")
    assert id_of(workspace / "again") == first_id


@pytest.mark.full
def test_a_disk_image_deletes_no_later_backup_of_the_original(spec, store, workspace):
    run, slow = workspace / "run", harness.paced(lane_ms=100)
    process = harness.start(spec, run, "train.steps=100000", store, failpoint=slow)
    harness.wait_for(lambda: harness.events(run, "stored"), running=[process])
    image = copy_of_live(process, run, workspace / "image")
    steps = harness.step_of(run) + 4
    harness.wait_for(lambda: harness.step_of(run) > steps, running=[process])
    assert harness.viaduct("stop", run).returncode == 0 and process.wait(harness.TIMEOUT_S) == 0
    steps = harness.report(run)["steps"] + 10
    assert not harness.events(run, "store shared")
    backup = max(workspace.glob("store/*/*/step-*"))
    before = files(backup)
    for entry in run.iterdir():     # the directory keeps its path and its inode
        subprocess.run(["rm", "-r", entry], check=True)
    copy_of(f"{image}/.", run)
    train(spec, run, steps, store, "--resume", "checkpoint.every=1000 steps")
    assert files(backup) == before and harness.events(run, "store shared")
    train(spec, run, steps + 6, store, "--resume")
    assert before and files(backup) == before
    assert not list(workspace.glob(f"store/*/*/step-{steps:08}-*/manifest.json"))   # its own


def test_a_copy_that_shares_files_through_links_is_refused(spec, workspace):
    run = workspace / "run"
    train(spec, run, 2)
    (run / "ckpt").rename(workspace / "scratch")
    (run / "ckpt").symlink_to(workspace / "scratch")
    before = files(workspace / "scratch")
    copy = copy_of(run, workspace / "copy")
    assert "shares ckpt with it" in train(spec, copy, 4, "--resume", code=6)
    train(spec, copy_of(run, workspace / "whole", "-RLp"), 4, "--resume")
    assert files(workspace / "scratch") == before


@pytest.fixture
def project(workspace, monkeypatch):
    folder = workspace / "project"
    folder.mkdir()
    (folder / "p.py").write_text(PROGRAM)
    (folder / "s.yaml").write_text(
        "viaduct: v1\nname: t\nparallel: torchrun\nexport: null\ncheckpoint: {folder: out}\n"
        "worker: {program: p.py, args: [first], resume_args: []}\nsites: [{name: a, ranks: 1}]\n")
    monkeypatch.chdir(folder)
    return folder


def call(*words: str | Path, code: int = 0) -> str:
    done = subprocess.run([harness.PROGRAM, *words], capture_output=True, text=True,
                          check=False, env=harness.environment(), timeout=harness.TIMEOUT_S)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_a_copied_project_stays_out_of_the_original(project, workspace, monkeypatch):
    call("run", "s.yaml", "--dir", "run")
    aside = project / "out.set-aside/20270101-000000-abcdef"
    aside.mkdir(parents=True)
    (aside / "save.pt").write_text("a save")
    assert "would change the saves" in call("run", "s.yaml", "--dir", workspace / "next",
                                            "--from", "run", code=6)
    before = files(project)

    monkeypatch.chdir(archive := copy_of(project, workspace / "archive"))
    assert "may be the original's" in call("clean", "run", "--remove", "set-aside")
    again = "run", "run/spec.yaml", "--dir", "run", "--resume", *CHANGED
    own = call(*again, code=6).split(" add: ")[1].split()
    assert own == [f"worker.folder={archive}", f"worker.program={archive}/p.py"]
    assert f"add: {own[1]}" in call(*again, own[0], code=6)
    assert "worker.args with" in call(*again, *own, f"worker.args=[--to={project}/new/a]", code=6)
    assert "would change the saves" in call(*again, *own, f"checkpoint.folder={project}/out",
                                            code=6)
    call(*again, *own, f"worker.env.DATA={workspace}/data")
    assert (archive / "out/last.txt").read_text() == "second"
    call("clean", "run", "--remove", "set-aside")
    assert not (archive / "out.set-aside" / aside.name).exists()
    assert files(project) == before

    monkeypatch.chdir(project)
    call("clean", "run", "--remove", "set-aside")
    assert not aside.exists()


def test_a_restore_replaces_a_run_that_was_renamed(project, store):
    call("run", "s.yaml", "--dir", "run", store)
    first_id = id_of(project / "run")
    again = "run", "s.yaml", "--resume", store, "--dir"
    address = f"rclone://disk/{project.parent}/store/{first_id}"
    assert "rename its directory" in call(*again, "run", "--from", address, code=2)
    assert "rename its directory" in call(*again, "new", "--from", address, code=6)
    assert "rename its directory" in call(*again, "new", code=6)
    (project / "run").rename("old")
    call(*again, "new")
    assert id_of(project / "new") == first_id
    assert "would change the saves" in call(*again, "old", *CHANGED, code=6)


def test_a_copy_of_a_run_of_the_last_release_is_another_run(project, spec, store, workspace):
    old, run = release("688b4386"), workspace / "run"
    old.call("run", spec, "--dir", run, "train.steps=2", store, cwd=workspace)
    first_id = id_of(run)
    before = files(workspace / "store" / first_id)
    copy_of(run, workspace / "archive")
    copy = copy_of(run, workspace / "copy")
    assert "this is another run" in train(spec, copy, 4, store, "--resume")
    assert files(workspace / "store" / first_id) == before
    assert "another run" not in train(spec, run, 4, store, "--resume")
    assert id_of(run) == first_id != id_of(copy)

    old.call("run", "s.yaml", "--dir", "a/run", cwd=project)
    before = files(project)
    (workspace / "far").mkdir()
    trial = copy_of(project, workspace / "far/trial")
    again = "--dir", trial / "a/run", "--resume", *CHANGED
    assert "is a copy of" in call("run", trial / "a/run/spec.yaml", *again, code=6)
    os.chdir(trial)
    assert "this is another run" in call("run", "s.yaml", *again)
    assert files(project) == before and (trial / "out/last.txt").read_text() == "second"


@pytest.mark.full
def test_a_joined_site_of_a_copy_keeps_the_files_of_the_original(project, workspace):
    (project / "p.py").write_text(PROGRAM.replace(
        "pathlib.Path(__file__).parent", "pathlib.Path.cwd()"))
    door, edge = f"127.0.0.1:{harness.free_ports(1)[0]}", workspace / "edge"
    edge.mkdir()
    sites = (f"sites=[{{name: a, ranks: 1, door: '{door}'}}, {{name: b, ranks: 1, via: join}}]",
             "coordinator.door=a")

    def run_both(folder: Path, site_dir: str, *words: str) -> None:
        run, token = folder / "run", folder / "run/state/tokens/b.token"
        token.unlink(missing_ok=True)
        process = subprocess.Popen([harness.PROGRAM, "run", "s.yaml", "--dir", run, *sites, *words],
                                   cwd=folder, env=harness.environment())
        harness.wait_for(token.exists, running=[process])
        if words:   # a site whose run is complete would take that token for a recovery run's
            (workspace / "first/state/completed").unlink()
            assert "belongs to another run" in call("join", "--token", token, "--dir",
                                                    workspace / "first", code=6)
        call("join", "--token", token, "--dir", workspace / site_dir, f"worker.folder={edge}")
        assert process.wait(harness.TIMEOUT_S) == 0

    run_both(project, "first")
    run_both(copy_of(project, workspace / "trial"), "second", "--resume", *CHANGED)
    assert (edge / "out/last.txt").read_text() == "second"
    assert [each.read_text() for each in edge.glob("out.set-aside/*/last.txt")] == ["first"]
