"""`viaduct takeover`. tests/long/test_takeover_faults.py has more of what can go wrong."""
import json
import os
import shutil
import signal
import time
from pathlib import Path

import harness
import pytest
from takeover_runs import Lost, begin, kill_all


@pytest.fixture(autouse=True)
def without_spare(monkeypatch):
    """Each agent's spare process would import PyTorch once more."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")


@pytest.mark.usefixtures("forked")
def test_a_lost_hub_costs_no_step(workspace):
    job = Lost(workspace, holds=(7,))
    run = job.run()
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(7, "cluster")
    job.at(7, "cloud")

    def is_refused():       # without --door, an answer that comes too late changes nothing
        early = harness.viaduct("takeover", workspace / "cloud")
        return early.returncode == 6 and "still answers" in early.stderr

    job.wait_for(is_refused)
    job.lose_hub(run)
    assert not list(workspace.glob("*/ckpt/*/step-*"))      # only seals have the steps

    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(7)
    said = harness.viaduct("drain", job.dir, "--site", "cluster").stderr
    assert "may train when it arrives" in said and "leaves" not in said
    job.ends(job.join("cluster"))       # it only hands the token to the command that runs
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()
    assert min(line["step"] for line in harness.json_lines(job.dir / "metrics.jsonl")) > 1
    assert not job.notices("steps_lost") + job.notices("global_batch_changed")
    assert not job.seals()
    audit = json.loads(harness.viaduct("audit", job.dir, "--json").stdout)
    assert [audit["entries"][0][key] for key in ("action", "site")] == ["taken-over", "cloud"]
    assert audit["head"] and "before the takeover" in str(audit["findings"])
    late = harness.viaduct("takeover", workspace / "cluster", "--door", job.door)
    assert (late.returncode, "this run is complete" in late.stderr) == (6, True), late.stderr
    assert not (workspace / "cluster/hub").exists()


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize("ranks", [0, pytest.param(1, marks=pytest.mark.full)])
def test_an_old_coordinator_on_the_same_host_leaves_seals_and_sockets(workspace, ranks):
    name = "home" if ranks else "hub"
    job = Lost(workspace, holds=(5, 8), names=["cloud"], hub={"name": name, "ranks": ranks},
               coordinator={"door": name}, checkpoint={"every": "6 steps"})
    run, cloud = job.run(), job.join("cloud")
    job.at(5, "cloud")
    old_dir = job.dir
    lock = Path(f"/dev/shm/viaduct-{(old_dir / 'state/job').read_text().strip()}-lock")
    job.wait_for(lambda: lock.stat().st_mtime > time.time() + 2)    # the agent protects the seals
    for folder, process in ((old_dir, run), (workspace / "cloud", cloud)):
        kill_all(folder)
        process.wait()

    def comes_and_goes():
        old = job.resume()
        harness.viaduct("stop", old_dir)
        job.ends(old)

    seals = job.seals("cloud")
    comes_and_goes()
    assert seals and job.seals() == seals
    job.release(5)
    hub = job.take_over("cloud")
    job.at(8, "cloud")

    def sockets():
        run_id = (old_dir / "state/job").read_text()[:12]
        return {(path, path.stat().st_ctime_ns)
                for path in Path(f"/tmp/viaduct-{os.geteuid()}").glob(f"{run_id}-*/*")}

    new_dir, job.dir, before = job.dir, old_dir, sockets()
    harness.viaduct("stop", old_dir)        # it must not reach the new hub
    if ranks:
        assert "has taken this run over" in harness.run(job.spec, old_dir, "--resume").stderr
    else:
        comes_and_goes()
    saved, = job.wait_for(lambda: list(workspace.glob("cloud/ckpt/cloud/*6/manifest.json")))
    beside = harness.run(job.spec, workspace / "new", "--resume", "--from", saved.parent,
                         "sites=[{name: cloud}]", "coordinator={}",
                         f"worker.args.0={workspace}")      # without the gates
    assert "this is another run" in beside.stderr and job.seals("cloud"), beside.stderr
    assert before and sockets() == before
    job.dir = new_dir
    job.release(8)
    job.ends(hub)
    job.check_result()
    assert harness.json_lines(job.dir / "metrics.jsonl")[0]["step"] >= 4
    assert not job.seals() and not sockets()


@pytest.mark.usefixtures("forked")
def test_a_hub_outlives_the_folder_of_the_site_that_took_over(workspace):
    job, site = Lost(workspace, holds=(5,)), workspace / "cloud"
    run, cluster, cloud = begin(job, 5)
    (site / "script/settings").mkdir()
    (site / "script/settings/model.json").write_text("{}")
    (site / "script/gates").symlink_to("../../gates")
    job.lose_hub(run)
    hub = job.take_over("cloud", into="elsewhere/hub")
    job.wait_for(lambda: job.follows("cloud"))
    job.ends(job.start("stop", job.dir))
    job.ends(hub)
    kill_all(site)
    cloud.wait()
    shutil.rmtree(site)
    assert str(site) not in (job.dir / "spec.yaml").read_text()

    job.release(5)
    job.spec = job.dir / "spec.yaml"
    hub = job.run("--resume")
    job.ends(job.start("token", job.dir, "--site", "cloud"))
    cloud = job.join("cloud", folder="new")
    job.ends(job.join("cluster"))
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()
    assert (job.dir / "script/settings/model.json").read_text() == "{}"
    assert (job.dir / "script/gates").samefile(job.gates)


def test_what_cannot_be_taken_over_is_refused_with_the_way_out(workspace):
    site = workspace / "edge"
    (site / "state/tls").mkdir(parents=True)
    (site / "state/job").write_text("0123456789abcdef\n")
    (site / "state/tls/agent-edge.pem").touch()
    (workspace / "train.py").touch()
    spec = {"viaduct": "v1", "name": "own", "worker": {"program": str(workspace / "train.py")},
            "coordinator": {"listen": "127.0.0.1:1", "address": "127.0.0.1:1"}, "export": None,
            "sites": [{"name": "home"}, *({"name": name, "via": "join"} for name in ("edge", "b"))]}

    def refusal(*words):
        result = harness.viaduct("takeover", site, *words)
        return result.returncode, " ".join(result.stderr.split())

    (site / "spec.yaml").write_text(json.dumps({**spec, "train": {"steps": 9, "batch": 64}}))
    code, text = refusal("--door", "127.0.0.1:1")
    assert (code, "--resume --dir NEW" in text) == (2, True), text
    (site / "spec.yaml").write_text(json.dumps({**spec, "parallel": "script"}))
    for words, wanted in [((), (2, "add --door")),
                          (("--door", "0.0.0.0:1"), (2, "cannot connect to")),
                          (("--door", "127.0.0.1:1", "train.seed=2"), (2, "can change only")),
                          (("--door", "127.0.0.1:1", "--alone"), (2, "not seen this run train")),
                          (("--door", "127.0.0.1:1", "--dir", workspace), (6, "another --dir"))]:
        code, text = refusal(*words)
        assert (code, wanted[1] in text) == (wanted[0], True), text
    assert not (site / "state/leader").exists()


@pytest.mark.usefixtures("forked")
def test_an_old_hub_that_returns_does_no_harm(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SHM_DIR", str(workspace))       # a resume clears its own host's
    job = Lost(workspace, holds=(3, 6, 10), checkpoint={"every": 2})
    run, cluster, cloud = begin(job, 3)
    old_dir = job.dir
    job.lose_hub(run, keep_as=workspace / "kept")
    job.wait_for(lambda: job.mirror("cloud") is not None)
    hub = job.take_over("cloud", "--alone")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(3)
    job.at(6, "cloud")
    job.wait_for(lambda: (workspace / "cloud/ckpt/cloud/step-00000006").exists())
    harness.viaduct("stop", job.dir)
    job.ends(hub)
    job.ends(cloud)

    new_dir, job.dir = job.dir, old_dir
    job.release(6)
    (workspace / "kept").rename(old_dir)
    monkeypatch.setenv("VIADUCT_SHM_DIR", str(old_dir))
    run = job.run("--resume", "sync.between.wait=1s")
    monkeypatch.setenv("VIADUCT_SHM_DIR", str(workspace))
    job.gives_up("cloud")
    job.at(10, "cluster")
    cloud = job.join("cloud")       # with the old token
    job.wait_for(lambda: "the token is of an earlier coordinator" in job.output.read_text())
    cloud.send_signal(signal.SIGINT)
    cloud.wait()
    job.lose_hub(run)

    # The cluster has more steps now, but they must not replace those of the new hub.
    job.dir = new_dir
    hub = job.start("run", new_dir / "spec.yaml", "--resume", "--dir", new_dir)
    job.wait_for(lambda: len(harness.events(job.dir, "started")) == 2)
    job.ends(job.join("cluster"))
    job.enters("cluster")
    cloud = job.join("cloud")
    job.at(10, "cloud")
    job.at(10, "cluster")
    job.release(10)
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()
    steps = [line["step"] for line in harness.json_lines(job.dir / "metrics.jsonl")]
    assert steps[-6:] == list(range(7, 13))
