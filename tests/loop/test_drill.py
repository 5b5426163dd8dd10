"""`viaduct ckpt drill`, for runs with lanes and for own loops."""
import hashlib
import json
import shutil
import subprocess
from pathlib import Path

import harness
import pytest
from hub_runs import Hub
from loop import own_runs
from store.faults import listed


def files(folder):
    return {path: (path.stat().st_mtime_ns, path.read_bytes())
            for path in folder.rglob("*") if path.is_file()}


def drill(*words, code=0):
    with harness.workspace() as temporary:
        result = harness.viaduct("ckpt", "drill", *words, timeout=600,
                                 env=harness.environment(TMPDIR=str(temporary)))
        assert result.returncode == code, result.stdout + result.stderr
        assert not list(Path(temporary).glob("viaduct-drill-*"))
    return result


def verdict(*words, code=0):
    """With the step, last step, equal losses and equal weights of each checkpoint."""
    said = json.loads(drill(*words, "--json", code=code).stdout)
    return said["verdict"], [(c["step"], c["last_step"], c["equal_losses"], c["equal_weights"])
                             for c in said["checkpoints"]]


def train(folder, *words, **top):
    result = harness.run(harness.tiny_spec(folder, **top), folder / "run", *words)
    assert result.returncode == 0, result.stderr
    return folder / "run"


# ---- lanes ----
@pytest.fixture(scope="module")
def run(program):
    with harness.workspace() as folder:
        yield train(Path(folder), f"export.registry={folder}/models")


def test_a_copy_trains_as_the_run_did_and_nothing_changes(run):
    before = files(run.parent)
    assert verdict(run / "ckpt/cloud", "--steps", 20) == (
        "same", [(60, 80, 0, None), (40, 60, 20, True)])
    slurm = "sites=[{name: far, via: slurm, ranks: 1, time: 2d}]"
    said = drill(run / "ckpt/cloud/step-00000020", slurm).stdout
    assert "steps 21 to 28" in said
    assert f"8 of 8 equal those in {run.resolve()}/metrics.jsonl" in said
    assert "weights  not compared" in said
    assert files(run.parent) == before


def test_a_copy_elsewhere_is_compared_only_with_its_own_run(run, workspace):
    copy = shutil.copytree(run / "ckpt/cloud/step-00000040", workspace / "tape")
    assert "Add --run RUN or --spec SPEC" in drill(copy, code=2).stderr
    assert verdict(copy, "--spec", run / "spec.yaml") == ("trained", [(40, 48, 0, None)])
    assert verdict(copy, "--run", run)[0] == "same"
    assert verdict(copy, "--run", run, "train.steps=6000", code=3)[0] == "differs"
    assert verdict(run / "ckpt/cloud/step-00000060", "--run", run, code=4)[0] == "trained"
    assert "is no backup of" in drill(copy, "--run", train(workspace), code=6).stderr


def test_the_program_that_a_copy_names_does_not_start(run, workspace):
    copy = shutil.copytree(run / "ckpt/cloud/step-00000040", workspace / "tape")
    (script := workspace / "other.sh").write_text(f"#!/bin/sh\ntouch {workspace}/started\n")
    script.chmod(0o755)
    manifest = json.loads((copy / "manifest.json").read_text())
    meta = manifest["meta"]
    meta["spec"] += f"worker: {{program: {script}}}\n"
    meta["spec_sha256"] = hashlib.sha256(meta["spec"].encode()).hexdigest()
    (copy / "manifest.json").write_text(json.dumps(manifest))
    assert "are valid, but a drill runs no spec" in drill(copy, code=2).stderr
    harness.viaduct("ckpt", "drill", copy, "--run", run)
    assert not (workspace / "started").exists()


@pytest.mark.parametrize("name", ["part-*", "manifest.json", "model.h5"])
@pytest.mark.parametrize("harm", ["changed", "cut", "missing"])
def test_no_other_site_or_step_stands_in_for_a_damaged_copy(run, workspace, name, harm):
    site = shutil.copytree(run / "ckpt", workspace / "run/ckpt") / "cloud"
    path = next((site / "step-00000060").glob(name))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.unlink()
    if harm != "missing":
        path.write_bytes(data if harm == "changed" else data[:len(data) // 2])
    result = drill(site, "--run", run, code=3)
    assert "step-00000060 cannot be restored" in result.stderr and not result.stdout


def test_wrong_requests_are_refused(run, workspace):
    assert "proves one copy" in drill(run, code=2).stderr
    assert "--tolerance takes" in drill(run / "ckpt/cloud", "--tolerance", "nan", code=2).stderr
    assert "no run resumes" in drill(run / "ckpt/cloud", "train.seed=8", code=2).stderr
    drill(workspace / "nothing", code=4)
    drill(workspace, code=3)


@pytest.mark.parametrize("key", ["sync.between={mode: local, every: 4}", "sync.between.codec=int8",
                                 "export={prune: {sparsity: 0.1}, gate: {max_total_drop: 1}}"])
def test_other_ways_to_train_are_repeated_too(workspace, key):
    assert verdict(train(workspace, key) / "ckpt/cloud")[0] == "same"


def test_restricted_data_is_read_only_at_its_site(workspace):
    copy = train(workspace, "data.residency=[onprem, cloud]") / "ckpt/cloud/step-00000040"
    for words in (), ("--site", "archive"):
        assert "may not read source" in drill(copy, *words, code=5).stderr
    assert verdict(copy, "--site", "onprem")[0] == "same"


def test_a_run_on_the_same_machine_is_not_disturbed(workspace):
    live = workspace / "run"
    process = harness.start(harness.tiny_spec(workspace), live, "train.steps=100000",
                            "checkpoint.keep=1000", failpoint=harness.paced(lane_ms=30))
    copy = live / "ckpt/cloud/step-00000020"
    harness.wait_for(lambda: (copy / "manifest.json").exists()
                     and harness.step_of(live) > 24, every=0.2)

    def shared_memory():
        job = (live / "state/job").read_text().strip()
        return {path: path.stat().st_ino for path in Path("/dev/shm").glob(f"*{job}*")}

    before = shared_memory()
    assert verdict(copy, "--steps", 4)[0] == "same"
    assert before and shared_memory() == before and process.poll() is None
    process.terminate()
    process.communicate(timeout=300)
    assert harness.report(live)["restarts"] == []


# ---- own loops ----
def train_script(folder, *words, keys=(), **top):
    work = folder / "work"
    spec = own_runs.write_spec(work, own_runs.HERE / "drilled_script.py",
                               str(folder / "ended")[::-1], *words,
                               **{"checkpoint": {"every": "10 steps"}, **top})
    own_runs.completed(spec, f"worker.folder={work}", *keys)
    (folder / "ended").unlink()
    return work / "run"


def test_an_own_loop_is_repeated_bitwise_and_its_files_stay(workspace, forked_in_overlay):
    run = train_script(workspace, ranks=(1,), keys=["worker.env={API_TOKEN: k3y-0f-th3-t3st}"])
    before = files(workspace)
    assert verdict(run / "ckpt/a/step-00000010", "--steps", 10) == ("same", [(10, 20, 10, True)])
    assert verdict(run / "ckpt/a") == ("same", [(24, 24, 0, None), (20, 24, 4, None)])
    assert files(workspace) == before


def test_a_loss_of_several_steps_is_compared_with_the_same_steps(workspace, forked):
    run = train_script(workspace, ranks=(1,), keys=["checkpoint.ram_every=3"])
    assert verdict(run / "ckpt/a/step-00000010", "--steps", 13)[0] == "same"


def test_state_that_no_checkpoint_has_fails_the_drill(workspace, forked):
    run = train_script(workspace, "forgets", ranks=(1,))
    assert verdict(run / "ckpt/a/step-00000010", code=3) == ("differs", [(10, 18, 0, None)])


@pytest.mark.parametrize("between", [{}, {"mode": "local", "every": 5, "growth": 0}])
def test_two_sites_are_repeated_exactly_or_nothing_is_proved(workspace, forked, between):
    run = train_script(workspace, sync={"between": between})
    copy = min((run / "ckpt/b").glob("step-*"))
    said = drill(copy, "--steps", 10).stdout
    assert "\nsame: " in said and "also restored the checkpoint of site a" in said
    assert between or "bitwise identical" in said
    next((run / "ckpt/a" / copy.name).glob("part-*")).unlink()
    said = drill(copy, "--steps", 7, code=4).stdout
    assert "\nunproven: " in said and "no checkpoint of site a" in said
    assert "lacks site a" in said.splitlines()[-1]


def test_a_store_of_two_sites_shows_a_small_difference(workspace, s3, forked):
    address, script = s3.address(), workspace / "resets.py"
    run = train_script(workspace, checkpoint={"every": "10 steps", "to": [address]})
    a, b = (copy["path"] for copy in listed(address) if copy["step"] == 10)
    assert verdict(a, "--run", run, "--steps", 10) == ("same", [(10, 20, 10, True)])
    script.write_text((own_runs.HERE / "drilled_script.py").read_text().replace(
        "optimizer.step()", "optimizer.state.clear(); optimizer.step()"))
    assert verdict(a, "--run", run, f"worker.program={script}", code=3)[0] == "differs"
    s3.write(f"{b}/model.h5", b"damaged")
    assert f"{b} cannot be restored" in drill(a, "--run", run, code=3).stderr


def test_an_own_loop_in_an_encrypted_store(workspace, s3, forked):
    key, address, script = workspace / "key", s3.address(), workspace / "resets.py"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    run = train_script(workspace, ranks=(1,), encryption={"key": str(key)},
                       checkpoint={"every": "10 steps", "to": [address]})
    assert harness.viaduct("ckpt", "upload", run, timeout=600).returncode == 0
    before = files(run), sorted(s3.names(address))
    said = drill(address, "--run", run).stdout
    assert "\nsame: " in said and "of step 20, not of the newest" in said
    assert (files(run), sorted(s3.names(address))) == before
    script.write_text((own_runs.HERE / "drilled_script.py").read_text().replace(
        "optimizer.step()", "optimizer.state.clear(); optimizer.step()"))
    assert verdict(run / "ckpt/a/step-00000010", f"worker.program={script}",
                   "--tolerance", 0.1)[0] == "rough"
    key.unlink()
    drill(address, "--run", run, code=5)


def test_the_sites_of_a_hub_run_on_this_machine(workspace, forked):
    job = Hub(workspace, checkpoint={"every": "4 steps"})
    for process in job.run(), job.join("cluster"), job.join("cloud"):
        job.ends(process)
    assert verdict(job.dir / "ckpt/hub") == ("loaded", [(12, 12, 0, None)])
    said = verdict(workspace / "cloud/ckpt/cloud/step-00000008", "--run", job.dir, "--steps", 3)
    assert said == ("same", [(8, 11, 3, None)])
    assert verdict(job.dir / "ckpt/hub", "sites=[{name: cloud, ranks: 1}]")[0] == "loaded"


SOURCES = """import time, torch, viaduct
torch.manual_seed(1)
data, model = torch.randn(64, 4), torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
run = viaduct.join(model, state={"optimizer": optimizer})
batches = iter(run.sources({"own": lambda: data, "web": lambda: data + 1}, batch_size=8))
for _ in run.steps(100000):
    time.sleep(0.1)     # it runs while the test waits
    loss = (model(next(batches)) - torch.randn(1)).square().mean()
    loss.backward()
    run.average(loss=loss)
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.parametrize("between", [{}, {"mode": "local", "every": 5, "growth": 0}])
def test_a_site_that_had_left_does_not_train(workspace, forked, between):
    (workspace / "train.py").write_text(SOURCES)
    job = Hub(workspace, names=["cloud"], hub={"ranks": 1}, export=None,
              worker={"program": str(workspace / "train.py")},
              sync={"between": {**between, "wait": "10m"}},
              checkpoint={"every": "20 steps", "keep": 1000, "replicas": 1},
              data={"sources": [{"name": "own", "share": 0.3, "residency": ["hub", "cloud"]},
                                {"name": "web", "share": 0.7}]})

    def change_to(sites):
        return job.wait_for(lambda: [each["step"] for each in harness.events(job.dir, "notice")
                                     if f"are now {sites}." in each["text"]])[-1]

    home = job.run()
    job.wait_for(lambda: harness.step_of(job.dir) > 2)
    cloud = job.join("cloud")
    came = change_to("hub (1), cloud (1)")
    job.wait_for(lambda: harness.step_of(job.dir) > came + 10)
    assert harness.viaduct("drain", job.dir, "--site", "cloud").returncode == 0
    cloud.wait(300)
    left = change_to("hub (1)")

    def alone():
        return sorted(path.parent for path in job.dir.glob("ckpt/hub/step-*/manifest.json")
                      if f"step-{left:08}" < path.parent.name and not path.parent.suffix)

    job.wait_for(lambda: len(alone()) > 2)
    home.terminate()
    home.wait(300)
    assert r'members\": [[\"hub\", 1]]' in (alone()[1] / "manifest.json").read_text()
    assert verdict(alone()[1], "--site", "hub")[0] == "same"
    # The checkpoint that the newcomer got is good, but the run went on with both sites.
    said = drill(job.dir / f"ckpt/hub/step-{came:08}", "--site", "hub", code=4).stdout
    assert f"unproven: the copy restores, but the run's sites changed after step {came}," in said
    assert verdict(alone()[1], "sites=[{name: hub, ranks: 1}]",
                   "data.sources=[{name: own, share: 0.3, residency: [hub]},"
                   " {name: web, share: 0.7}]")[0] == "same"
