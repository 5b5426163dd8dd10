"""checkpoint.to with own loops. The store is a named remote of rclone, on a local folder."""
import glob
import json
import os
import shutil

import harness
import own_runs
import pytest
from store.faults import ckpt, contents, listed
from takeover_runs import Lost, kill_all

pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture
def address(tools, workspace, monkeypatch):
    tools("store")
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    return f"rclone://disk/{workspace}/store"


def weights(source, folder):
    ckpt("convert", source, folder / "weights.safetensors")
    return (folder / "weights.safetensors").read_bytes()[-800_000:]


def test_each_site_gets_its_own_state_back(address, workspace):
    spec = own_runs.write_spec(workspace, own_runs.HERE / "hub_job.py", workspace, 8,
                               checkpoint={"every": "5 steps", "to": [address]})
    run = workspace / "run"
    assert own_runs.completed(spec)["checkpoint"]["copies"] == 3
    assert [(copy["step"], copy["site"]) for copy in listed(address)] == [
        (8, "a"), (8, "b"), (5, "a"), (5, "b")]
    wanted = weights(run, workspace)
    states = {site: contents(run / f"ckpt/{site}/step-00000005") for site in "ab"}
    for folder in (run, *workspace.glob("store/*/*/step-00000008-*")):
        shutil.rmtree(folder)
    own_runs.completed(spec, "--resume", "--from", address)
    assert harness.json_lines(run / "metrics.jsonl")[0]["step"] == 6
    assert contents(run / "ckpt/b/step-00000005") == states["b"]
    assert weights(address, workspace) == wanted

    assert "warning" not in ckpt("download", address, workspace / "whole").stderr
    for folder in (run, *workspace.glob("store/*/b/step-00000008-*")):
        shutil.rmtree(folder)
    lacks = "step 8 at this address lacks site b"
    assert lacks in ckpt("download", address, workspace / "half").stderr
    done = harness.run(spec, run, "--resume", "--from", listed(address)[0]["path"])
    assert lacks in done.stderr

    shutil.rmtree(run)      # the address of one site's copy brings those of the others
    older = listed(address)[-1]
    assert (older["step"], older["site"]) == (5, "b")
    own_runs.completed(spec, "--resume", "--from", older["path"], "checkpoint.to=null")
    assert {site: contents(run / f"ckpt/{site}/step-00000005") for site in "ab"} == states


def test_a_hub_counts_a_step_only_with_all_sites(address, workspace, monkeypatch):
    job = Lost(workspace, holds=(3, 7), checkpoint={"every": "2 steps", "keep": 1, "to": [address]})
    refusal, rclone = workspace / "refusal", workspace / "bin/rclone"
    rclone.parent.mkdir()
    rclone.write_text(f'#!/bin/sh\n[ -e {refusal} ] && exit 1\n'
                      f'exec {shutil.which("rclone")} "$@"\n')
    rclone.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(rclone.parent), prepend=os.pathsep)
        processes = [job.run(), job.join("cloud")]      # the hub could upload for either site
    processes.append(job.join("cluster"))

    def stored():       # Path.glob fails if a folder vanishes
        return [mark.split("/")[-2][:13] for mark in glob.glob(f"{workspace}/store/*/*/*/verified")]

    job.wait_for(lambda: stored().count("step-00000002") == 2)
    refusal.touch()
    job.release(3)
    job.wait_for(lambda: "step-00000006" in stored())
    job.release(7)
    for process, code in zip(processes, (0, 75, 0)):
        job.ends(process, code)
    assert stored().count("step-00000002") == 2 and "step-00000006" not in stored()
    shutil.rmtree(job.dir / "ckpt/hub/step-00000012")

    def store():
        return harness.report(job.dir)["checkpoint"]["stores"][0]

    lacks = "step 12 has only 1 of its 2 sites"
    assert lacks in ckpt("upload", job.dir, code=75).stderr
    assert lacks in ckpt("verify", address).stderr
    assert (store()["step"], store()["verified"]) == (2, False) and lacks in store()["error"]
    for folder in ("cloud", "cluster", job.dir):
        ckpt("upload", workspace / folder)
    assert (store()["step"], store()["error"]) == (12, None) and "step-00000002" not in stored()


@pytest.mark.parametrize("hub", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_slow_store_gets_the_same_step_of_all_sites(address, workspace, monkeypatch, hub):
    job = Lost(workspace, (3, 9, 11), "ab", export=None,
               checkpoint={"every": "2 steps", "keep": 1, "to": [address]})
    jam, rclone = workspace / "jam", workspace / "bin/rclone"
    jam.touch()
    rclone.parent.mkdir()
    rclone.write_text(f'#!/bin/sh\ncase "$*" in *step-*) echo >> {jam}med\n'
                      f'while [ -e {jam} ]; do sleep 0.2; done; esac\n'
                      f'exec {shutil.which("rclone")} "$@"\n')
    rclone.chmod(0o755)
    monkeypatch.setenv("PATH", str(rclone.parent), prepend=os.pathsep)
    processes = [job.run(), job.join("a"), job.join("b")] if hub else [
        job.run("sites=[{name: a}, {name: b}]", "coordinator={}")]

    def found(pattern):
        return glob.glob(f"{workspace}/{pattern}")

    job.wait_for(lambda: found("jammed") and os.path.getsize(f"{jam}med") > hub)
    job.release(3)
    for site in "ab":       # the uploader holds on to step 8
        folder, = job.wait_for(lambda site=site: found(f"*/ckpt/{site}/step-00000008"))
        job.wait_for(lambda at=folder: all(file.stat().st_nlink > 1 for file in os.scandir(at)))
    job.release(9)
    job.wait_for(lambda: not found("*/ckpt/*/step-00000008"))
    jam.unlink()

    def stored():
        return sorted(event["step"] for folder in ("a", "b", "run")
                      for event in harness.events(workspace / folder, "stored"))

    job.wait_for(lambda: stored().count(10) == 2)
    assert stored()[-4:] == [8, 8, 10, 10]
    job.release(11)
    for process in processes:
        job.ends(process)
    assert not found("*/ckpt/*/.*store-*")


@pytest.mark.full
def test_a_stopped_hub_waits_for_its_sites_and_each_gets_its_state_back(address, workspace):
    job = Lost(workspace, holds=(3,), checkpoint={"every": "1000000 steps", "to": [address]},
               worker={"program": str(own_runs.HERE / "hub_job.py"),
                       "args": [str(workspace / "gates"), 100]})
    sites = ("cluster", "cloud")
    processes = [job.run(), *map(job.join, sites)]
    for site in sites:
        job.at(3, site)
    processes.append(job.start("stop", job.dir))
    job.wait_for(lambda: "stopping" in harness.viaduct("status", job.dir).stdout)
    job.release(3)
    for process in processes:
        job.ends(process)
    last = harness.report(job.dir)["checkpoint"]
    assert last["stores"][0]["verified"] and "warning" not in job.output.read_text(), job.story()

    away = job.dir.rename(workspace / "away")       # else the new one would get its own ID
    harness.run(job.spec, workspace / "new", "--resume", "--from", address, "checkpoint.to=null",
                "sites=[{name: cluster}, {name: cloud}]", "coordinator={}").check_returncode()
    for site in sites:
        folder = f"ckpt/{site}/step-{last['step']:08}"
        assert contents(workspace / "new" / folder) == contents(workspace / site / folder)

    renamed = harness.run(job.spec, workspace / "renamed", "--resume", "--from", address,
                          "checkpoint.to=null", "sites=[{name: other}]", "coordinator={}")
    assert "stored state is left out" in renamed.stderr
    away.rename(job.dir)

    stored, = workspace.glob("store/*/cloud")
    stored.rename(stored.with_name("hub"))      # as if the hub had uploaded it first
    drilled = ckpt("drill", address, "--steps", 1, "--spec", job.spec).stdout
    assert "also restored the checkpoint of site cloud" in drilled
    shutil.rmtree(stored.parent)
    assert "no site has stored" in ckpt("upload", job.dir, code=75).stderr


def test_the_site_of_a_hub_uploads_also_after_a_takeover(address, workspace):
    job = Lost(workspace, holds=(7,), names=["cloud"],
               checkpoint={"every": "5 steps", "to": [address], "replicas": 2})
    run, cloud = job.run(), job.join("cloud")

    def copies():
        status = json.loads(harness.viaduct("status", job.dir, "--json").stdout)
        return (status["checkpoint"] or {}).get("copies")

    harness.wait_for(lambda: copies() == 2, every=1)
    job.lose_hub(run)
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(7)
    job.ends(hub)
    job.ends(cloud)
    job.check_result()
    assert harness.report(job.dir)["checkpoint"]["stores"][0]["verified"]
    stored = {copy["step"]: copy["path"] for copy in listed(address)}
    assert list(stored) == [12, 10, 5]

    wanted = weights(job.dir, workspace)        # all machines are lost: go on without a hub
    shutil.rmtree(job.dir)
    done = harness.run(job.spec, workspace / "new", "--resume", "--from", stored[10], "export=null",
                       "sites=[{name: cloud}]", "coordinator={}")
    assert not harness.complete(workspace / "new", done)
    assert harness.json_lines(workspace / "new/metrics.jsonl")[0]["step"] == 11
    assert weights(workspace / "new", workspace) == wanted
    assert (workspace / "new/state/branch").read_text().strip() in listed(address)[0]["path"]


@pytest.mark.full
def test_an_old_hub_that_completes_changes_neither_store_nor_registry(address, workspace):
    registry = ("--registry", workspace / "models")
    script = own_runs.HERE / "served_job.py"
    job = Lost(workspace, holds=(3, 7),
               worker={"program": str(script), "args": [str(workspace / "gates"), 12]},
               export={"to": ["safetensors", "onnx"], "registry": str(registry[1])},
               checkpoint={"every": "5 steps", "keep": 1, "to": [address]})
    run, cluster, cloud = job.run(), job.join("cluster"), job.join("cloud")
    job.at(3, "cluster")
    job.at(3, "cloud")
    old_dir = job.dir
    kill_all(old_dir)
    run.wait()
    job.wait_for(lambda: job.mirror("cloud") is not None)
    hub = job.take_over("cloud", "--alone")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(3)
    job.at(7, "cloud")
    harness.viaduct("stop", job.dir)
    job.ends(hub)
    job.ends(cloud)
    newest, folder = listed(address)[0], max(workspace.glob("store/*/cloud/step-*"))
    files = contents(folder)

    new_dir, job.dir = job.dir, old_dir
    refused = harness.run(job.spec, old_dir, "--resume", timeout=60)
    assert refused.returncode == 6 and "took this run over" in refused.stderr, refused.stderr
    job.release(7)
    registry[1].rename(workspace / "away")
    refused = harness.run(job.spec, old_dir, "--resume", timeout=60)
    assert refused.returncode == 6 and "takeover or a restore" in refused.stderr, refused.stderr
    (workspace / "store").rename(workspace / "hidden")      # so it starts
    (job.gates / "hold-9").touch()
    run = job.run("--resume", "sync.between.wait=1s")
    job.gives_up("cloud")
    (workspace / "away").rename(registry[1])
    shutil.copytree(workspace / "hidden", workspace / "store", dirs_exist_ok=True)
    job.release(9)
    assert run.wait(240) != 0 and "took this run over" in job.output.read_text(), job.story()
    cluster.wait(240)
    ckpt("upload", old_dir)
    assert listed(address)[0] == newest and 12 in [copy["step"] for copy in listed(address)]
    assert contents(folder) == files
    assert harness.viaduct("models", "register", old_dir, *registry).returncode == 6

    job.dir = new_dir
    job.ends(job.start("takeover", workspace / "cloud"))
    assert [path.name for path in workspace.glob("models/store/own/[0-9]*")] == ["1"]
    for words in (("verify",), ("replicate", workspace / "copy")):
        assert harness.viaduct("models", *words, *registry).returncode == 0
    restored = ("--registry", workspace / "restored")
    assert harness.viaduct("models", "restore", workspace / "copy", *restored).returncode == 0
    assert harness.viaduct("models", "register", old_dir, *restored).returncode == 6

    # The manual's way to a lost result: from a site's last checkpoint, without a hub.
    shutil.rmtree(new_dir)
    again = (job.spec, workspace / "new", "--resume", "--from",
             workspace / "cloud/ckpt/cloud/step-00000012")
    assert "not possible with a hub" in harness.run(*again).stderr
    done = harness.run(*again, "sites=[{name: cloud}]", "coordinator={}")
    assert not harness.complete(workspace / "new", done)
    assert (workspace / "new/export/float/model.safetensors").exists()
