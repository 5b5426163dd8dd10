"""checkpoint.to with own loops. The store is a named remote of rclone, on a local folder."""
import json
import os
import shutil

import harness
import own_runs
import pytest
from store.faults import ckpt, contents, listed
from takeover_runs import Lost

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
    wanted, state = weights(run, workspace), contents(run / "ckpt/b/step-00000005")
    for folder in (run, *workspace.glob("store/*/*/step-00000008-*")):
        shutil.rmtree(folder)
    own_runs.completed(spec, "--resume", "--from", address)
    assert harness.json_lines(run / "metrics.jsonl")[0]["step"] == 6
    assert contents(run / "ckpt/b/step-00000005") == state
    assert weights(address, workspace) == wanted

    assert "warning" not in ckpt("download", address, workspace / "whole").stderr
    for folder in (run, *workspace.glob("store/*/b/step-00000008-*")):
        shutil.rmtree(folder)
    lacks = "step 8 at this address lacks site b"
    assert lacks in ckpt("download", address, workspace / "half").stderr
    done = harness.run(spec, run, "--resume", "--from", listed(address)[0]["path"])
    assert lacks in done.stderr


def test_the_site_of_a_hub_uploads_also_after_a_takeover(address, workspace):
    job = Lost(workspace, holds=(7,), names=["cloud"],
               checkpoint={"every": "5 steps", "to": [address], "replicas": 2})
    run, cloud = job.run(), job.join("cloud")

    def copies():
        status = json.loads(harness.viaduct("status", job.dir, "--json").stdout)
        return (status["checkpoint"] or {}).get("copies")

    assert harness.wait_for(lambda: copies() == 2, every=1)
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
    done = harness.run(job.spec, workspace / "new", "--resume", "--from", stored[10], "export=null",
                       "sites=[{name: cloud}]", "coordinator={}")
    assert not harness.complete(workspace / "new", done)
    assert harness.json_lines(workspace / "new/metrics.jsonl")[0]["step"] == 11
    assert weights(workspace / "new", workspace) == wanted
