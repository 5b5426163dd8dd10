"""A run with `parallel: script` that a release stopped ends today with that release's weights."""
import contextlib
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from loop import encrypted_runs, forks
from releases import FRAMEWORKS, TIMEOUT_S, TODAY, WITH_OWN_LOOPS, cases, release

JOB = Path(__file__).with_name("own_loop_job.py")
SITES = [{"name": name, "via": "local", "ranks": 1, "threads": 1} for name in "ab"]
LOCAL = {"mode": "local", "every": 3, "growth": 0}


@pytest.fixture(scope="module", params=cases(WITH_OWN_LOOPS))
def old(request):
    with forks.path("warm_loop") as path, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", path)
        patch.delenv("PYTHONPATH", raising=False)       # each build brings its own package
        yield release(request.param)


@pytest.fixture
def trainers(old, frameworks, monkeypatch):
    """Larger forks, which cost more."""
    with forks.path(*FRAMEWORKS) as path:
        monkeypatch.setenv("PATH", path)
        yield


def write_job(folder, script, *args, **top):
    folder.mkdir()
    (folder / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "own", "parallel": "script", "export": None, "sites": SITES,
        "worker": {"program": str(script), "args": [str(arg) for arg in (folder, *args)]}, **top}))
    return folder


def stop_when_held(build, folder, processes):
    """Returns the step of the checkpoint."""
    harness.wait_for((folder / "fault-0").exists, TIMEOUT_S, running=processes[:1],
                     story=folder / "run")
    build.call("stop", "run", cwd=folder)
    for process in processes:
        process.wait(TIMEOUT_S)
    report = harness.report(folder / "run")
    assert report["status"] == "stopped"
    return report["checkpoint"]["step"]


def undisturbed(old, workspace, *job, **top):
    folder = write_job(workspace / "whole", *job, **top)
    (folder / "fault-0").touch()
    old.call("run", "job.yaml", "--dir", folder / "run", cwd=folder)
    return harness.report(folder / "run")


def assert_went_on(folder, step, wanted, log_is_new=False):
    found = harness.report(folder / "run")
    assert 0 < step < wanted["steps"]
    if log_is_new:
        assert harness.json_lines(folder / "run/metrics.jsonl")[0]["step"] == step + 1
    else:
        assert [event["step"] for event in harness.events(folder / "run", "resumed")] == [step]
    for key in ("status", "steps", "samples", "ledger", "weights_sha256"):
        assert found[key] == wanted[key], key
    kinds = [{notice["kind"] for notice in each.get("notices") or []} for each in (found, wanted)]
    restored = {"checkpoint_restored", "partial_loss"} if log_is_new else set()
    assert kinds[0] - kinds[1] == restored, found["notices"]


def check_resume(old, workspace, *job, **top):
    wanted = undisturbed(old, workspace, *job, **top)
    folder = write_job(workspace / "stopped", *job, **top)
    words = "run", "job.yaml", "--dir", folder / "run"
    step = stop_when_held(old, folder, [old.start(*words, cwd=folder)])
    # 0.2.0 named the samples with which Accelerate fills a pass, but its ledger lacked them.
    filling = re.search(r"repeats (\d+) samples[^\"]*of their own", json.dumps(wanted["notices"]))
    if filling:
        passes = wanted["ledger"]["passes"] - harness.report(folder / "run")["ledger"]["passes"]
        wanted["ledger"]["duplicated"] += passes * int(filling[1])
    TODAY.call(*words, "--resume", cwd=folder)
    assert_went_on(folder, step, wanted)


def test_each_build_runs_its_own_package(old, workspace):
    script = workspace / "where.py"
    script.write_text(JOB.read_text() + '(folder / "package").write_text(viaduct.__file__)\n')
    undisturbed(old, workspace, script, "rows", -1)
    assert Path((workspace / "whole/package").read_text()).samefile(
        old.tree / "python/viaduct/__init__.py")


@pytest.mark.parametrize(("data", "between"), [("shards", {}), ("rows", LOCAL)],
                         ids=["shards", "local steps"])
def test_own_loop(old, workspace, data, between):
    check_resume(old, workspace, JOB, data, 10, sync={"between": between})


@pytest.mark.parametrize(("script", "options"), [
    ("hf_trainer_job.py", {"kind": "lm", "faults": ["b/0:substep:5:hold"]}),
    ("hf_trainer_job.py", {"kind": "sft", "faults": ["b/0:substep:3:hold"],
                           "arguments": {"max_steps": 7}}),
    ("hf_accelerate_job.py", {"faults": ["b/0:batch:5:hold"]})],
    ids=["Trainer", "TRL", "Accelerate"])
def test_hugging_face(old, trainers, workspace, script, options):
    check_resume(old, workspace, old.tree / "tests/loop" / script, json.dumps(options))


def test_lightning(old, trainers, workspace):
    check_resume(old, workspace, old.tree / "tests/loop/lightning_job.py", "classifier",
                 "--faults", "b/0:forward:5:hold")


@pytest.mark.full
def test_torchtitan(old, frameworks, workspace, root, monkeypatch):
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=root, check=True)
    monkeypatch.setenv("HF_HOME", str(workspace / "cache"))
    script = old.tree / "tests/long/titan_job.py"
    subprocess.run([sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=c10d",
                    "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", script, workspace,
                    workspace, "--seed", "--adamw"], check=True,
                   env={**old.environment(), "PYTHONPATH": str(old.tree / "python")})
    check_resume(old, workspace, script, workspace, "--adamw", "--tokens", 512, "--faults",
                 "b/0:averaged:3:hold")


def start_hub(build, folder, *words):
    """The processes of the hub and of both sites."""
    address = folder / "run/state/coordinator.addr"
    address.unlink(missing_ok=True)
    hub = build.start("run", "job.yaml", "--dir", folder / "run", *words, cwd=folder)

    def listens():
        with contextlib.suppress(OSError):
            return "tls:" in address.read_text() and (folder / "run/state/tokens/b.token").exists()

    harness.wait_for(listens, TIMEOUT_S, running=[hub])
    assert hub.poll() is None
    return [hub, *(build.start("join", "--token", f"run/state/tokens/{site}.token", "--dir",
                               folder / site, cwd=folder) for site in "ab")]


def stop_a_hub(old, workspace, store):
    key = encrypted_runs.new_key(workspace / "key")
    (workspace / "bucket").mkdir()
    folder = write_job(
        workspace / "stopped", JOB, "rows", 10, coordinator={"door": "hub"},
        sites=[{"name": "hub", "ranks": 0, "door": f"127.0.0.1:{harness.free_ports(1)[0]}"},
               *({**site, "via": "join"} for site in SITES)],
        sync={"between": {"wait": "forever"}}, checkpoint={"to": [store]},
        encryption={"key": str(key)})
    step = stop_when_held(old, folder, start_hub(old, folder))
    assert list((workspace / "bucket").rglob("*.age"))
    TODAY.call("ckpt", "verify", store, cwd=folder)
    return step


@pytest.fixture(scope="module")
def stopped_hub(old, tools):
    """A folder, its copy, the store in it, the step of the stop, and an undisturbed report."""
    tools("store")
    with harness.workspace() as top, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RCLONE_CONFIG_STORE_TYPE", "local")
        patch.setenv("GOGC", "400")     # rclone then starts faster
        workspace, copy = Path(top, "work"), Path(top, "copy")
        workspace.mkdir()
        store = f"rclone://store/{workspace}/bucket"
        step = stop_a_hub(old, workspace, store)
        harness.wait_for(lambda: not harness.below(top))
        workspace.rename(copy)
        yield workspace, copy, store, step, undisturbed(old, Path(top), JOB, "rows", 10)


@pytest.mark.parametrize("lost", [(), ("run", "a", "b")], ids=["disks kept", "disks lost"])
def test_hub_with_a_store_and_encryption(stopped_hub, lost):
    workspace, copy, store, step, wanted = stopped_hub
    harness.wait_for(lambda: not harness.below(workspace))
    shutil.rmtree(workspace, ignore_errors=True)
    subprocess.run(["cp", "-aT", copy, workspace], check=True)
    folder = workspace / "stopped"
    for name in lost:
        shutil.rmtree(folder / name)
    for process in start_hub(TODAY, folder, "--resume"):
        assert process.wait(TIMEOUT_S) == 0, harness.logs(folder / "run")
    assert_went_on(folder, step, wanted, log_is_new=bool(lost))
    assert list((workspace / "bucket").rglob(f"*step-{wanted['steps']:08}*"))
    TODAY.call("ckpt", "verify", store, cwd=folder)
