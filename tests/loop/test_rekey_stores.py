"""`viaduct rekey --stores`. The store is a remote of rclone on a local folder."""
import itertools
import os
import shutil

import harness
import own_runs
import pytest
from encrypted_runs import command, new_key, opened
from store.faults import ckpt, listed
from takeover_runs import Lost
from test_own_stores import address  # noqa: F401


@pytest.fixture
def store(request):
    return request.getfixturevalue("address")


@pytest.fixture
def keys(tmp_path):
    return new_key(tmp_path / "old"), new_key(tmp_path / "new")


def copies(store):
    return sorted((copy["step"], copy["site"], copy["kept"]) for copy in listed(store))


def opened_by(key, folder):
    return [path for path in folder.rglob("*.age") if opened(path, key) is not None]


def path_with_rclone(folder, first):
    """A PATH whose rclone runs that line of shell first."""
    (folder / "rclone").write_text(f'#!/bin/sh\n{first}\nexec {shutil.which("rclone")} "$@"\n')
    (folder / "rclone").chmod(0o755)
    return f"{folder}{os.pathsep}{os.environ['PATH']}"


def kept_run(workspace, store, key, ranks):
    spec = own_runs.write_spec(workspace, own_runs.HERE / "hub_job.py", workspace, 2, ranks=ranks,
                               checkpoint={"to": [store]}, encryption={"key": str(key)})
    own_runs.completed(spec)
    ckpt("keep", store)
    return workspace / "run"


def test_the_old_copy_stays_unless_the_store_lists_the_new_one(store, keys, workspace, tmp_path):
    old, new = keys
    spec = harness.tiny_spec(workspace, sites=[{"name": "a"}], checkpoint={"to": [store]})
    command("run", spec, "--dir", workspace / "run", "train.steps=1", "export=null",
            f"encryption.key={old}")
    before = listed(store)
    loses_marks = 'case "$*" in *rcat*/verified*) exit 0;; esac'
    assert "does not list" in command("rekey", workspace / "run", new, "--stores", code=6,
                                      PATH=path_with_rclone(tmp_path, loses_marks))
    assert listed(store) == before


@pytest.mark.usefixtures("forked")
def test_the_rest_of_an_old_copy_is_named_or_deleted(store, keys, workspace, tmp_path):
    old, new = keys
    rekey = "rekey", kept_run(workspace, store, old, (1,)), new, "--stores"
    before = listed(store)
    cuts = 'case "$*" in */verified*) ;; *" delete "*) kill -9 $PPID; exit 1;; esac'
    command(*rekey, code=-9, PATH=path_with_rclone(tmp_path, cuts))
    assert f"delete it: {before[0]['path']}" in command(*rekey[:-1])
    command(*rekey)
    assert copies(store) == [(2, "a", True)] and not opened_by(old, workspace)
    assert len(list(workspace.glob("store/**/manifest.json"))) == 1


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_kill_before_any_change_of_the_store_loses_no_copy(store, keys, workspace, tmp_path):
    old, new = keys
    run = kept_run(workspace, store, old, (1, 1))
    before, calls = copies(store), tmp_path / "calls"
    path = path_with_rclone(
        tmp_path, f'case " $* " in *" copy "*|*" rcat "*|*" delete "*) echo >> {calls}\n'
                  f'[ $(wc -l < {calls}) = $CUT ] && kill -9 $PPID && exit 1;; esac')
    for cut in itertools.count(1):
        calls.write_text("")
        done = harness.viaduct("rekey", run, new, "--stores",
                               env=harness.environment(PATH=path, CUT=str(cut)))
        if done.returncode == 0:
            break
        assert done.returncode == -9 and set(before) <= set(copies(store)), done.stderr
        command("rekey", run, new, "--stores", VIADUCT_KEY=str(old))
        assert copies(store) == before and not opened_by(old, workspace / "store")
        old, new = new, old
    assert cut > 12
    old.unlink()
    assert "checkpoint of site b" in command(
        "ckpt", "drill", store, "--spec", run / "spec.yaml", f"encryption.key={new}")


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_hub_and_its_site_retire_a_key_after_a_takeover(store, keys, workspace):
    old, new = keys
    job = Lost(workspace, holds=(3, 7), names=["cloud"], encryption={"key": str(old)},
               checkpoint={"every": "5 steps", "to": [store]})
    run, cloud, site = job.run(), job.join("cloud"), workspace / "cloud"
    job.at(3, "cloud")
    job.lose_hub(run, keep_as=workspace / "lost")
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(3)
    job.at(7, "cloud")
    command("stop", job.dir)
    job.ends(hub)
    job.ends(cloud)
    before, stored = copies(store), listed(store)

    assert "a later run directory" in command("rekey", workspace / "lost", new, "--stores", code=6)
    assert listed(store) == stored
    assert f"needs an old key: {job.dir}" in command("rekey", site, new, code=6)
    assert "old key: the folder of site cloud" in command("rekey", job.dir, new, "--stores", code=6)
    command("rekey", job.dir, new, "--skip-sites")
    command("rekey", site, new)
    assert copies(store) == before and not opened_by(old, workspace)
    old.unlink()

    job.release(7)
    job.ends(job.start("takeover", site))
    assert harness.report(job.dir)["steps"] == 12
    assert "same: " in command("ckpt", "drill", listed(store)[-1]["path"], "--run", job.dir,
                               f"encryption.key={new}")


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_each_site_of_a_hub_keeps_its_copies_and_resumes(store, keys, workspace):
    old, new = keys
    job = Lost(workspace, holds=(3,), encryption={"key": str(old)}, checkpoint={"to": [store]})
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.at(3, "cluster")
    job.at(3, "cloud")
    command("stop", job.dir)
    for process in processes:
        job.ends(process)
    folder, = workspace.glob("store/*/cloud")
    shutil.copytree(folder, folder.with_name("hub"))    # as when both upload the last checkpoint
    before = copies(store)
    assert [site for _, site, _ in before] == ["cloud", "cluster", "hub"]

    said = command("rekey", workspace / "cloud", new, "--stores", code=6)
    assert said.count("another site wrote it") == 2 and not opened_by(old, folder)
    command("rekey", job.dir, new, "--stores", "--skip-sites")
    command("rekey", workspace / "cluster", new)
    assert copies(store) == before and not opened_by(old, workspace)
    old.unlink()

    job.release(3)
    key = f"encryption.key={new}"
    for process in job.run("--resume", key), job.join("cluster", key), job.join("cloud"):
        job.ends(process)
    assert [row["step"] for row in harness.json_lines(job.dir / "metrics.jsonl")] == [*range(1, 13)]
