"""`viaduct run --from`, and checkpoints by time, in runs with lanes."""
import json
import shlex
import shutil
import subprocess
from pathlib import Path

import harness
import pytest

TRAIN = {"steps": 12, "batch": 32, "lanes": 2, "seed": 7,
         "optimizer": {"name": "adamw", "lr": 0.01}}
LOCAL = {"between": {"mode": "local", "every": 2, "growth": 0}}


def job_of(folder, **top):
    return harness.tiny_spec(folder, **{
        "images": 256, "evaluate": 64, "train": TRAIN, "export": None,
        "checkpoint": {"every": 4, "keep": 9}, **top})


def completed(job, run, *args, **more):
    assert not harness.complete(run, harness.run(job, run, *args, **more))
    return harness.report(run)


def lines(run):
    return [(line["step"], line["loss"], line["lr"])
            for line in harness.json_lines(run / "metrics.jsonl")]


def steps_in(folder):
    return sorted(int(path.parent.name[5:]) for path in folder.glob("step-*/manifest.json"))


def weights(checkpoint, out):
    assert harness.viaduct("ckpt", "convert", checkpoint, out).returncode == 0
    data = out.read_bytes()
    size = int.from_bytes(data[:8], "little")
    header = json.loads(data[8:8 + size])
    return {name: data[8 + size:][slice(*entry["data_offsets"])] for name, entry in header.items()
            if name.endswith(("weight", "bias"))}


@pytest.fixture(scope="module")
def first():
    with harness.workspace() as folder:
        completed(job_of(folder), Path(folder, "run"))
        yield Path(folder, "run")


@pytest.fixture
def run(workspace, first):
    return shutil.copytree(first, workspace / "run")


def test_a_run_goes_back_with_another_rate_and_loses_nothing(workspace, run, first):
    job, slower = job_of(workspace), "train.optimizer.lr=0.001"
    report = completed(job, run, "--resume", "--from", run / "ckpt/cloud/step-00000004", slower)
    assert report["weights_sha256"] != harness.report(first)["weights_sha256"]
    assert lines(run)[:4] == lines(first)[:4]
    assert [(step, rate) for step, _, rate in lines(run)[4:]] == [(n, 0.001) for n in range(5, 13)]
    model = "export/float/model.onnx"
    assert (run / "set-aside-1" / model).read_bytes() == (first / model).read_bytes()
    assert lines(run / "set-aside-1") == lines(first)[4:]
    for site in ("onprem", "cloud"):
        assert steps_in(run / "ckpt" / site / "set-aside-1") == [8, 12]

    aside = run / "ckpt/onprem/set-aside-1/step-00000008"
    refused = harness.run(job, run, "--resume", "--from", aside)
    assert (refused.returncode, "empty --dir" in refused.stderr) == (2, True), refused.stderr
    report = completed(job, workspace / "again", "--resume", "--from", aside)
    assert report["weights_sha256"] == harness.report(first)["weights_sha256"]
    # An epoch has 8 steps, so this run knows all losses of its last.
    assert (report["final"]["train_loss"], report["notices"]) == (
        harness.report(first)["final"]["train_loss"], [])


def test_a_loss_of_fewer_steps_says_so(workspace, run):
    result = harness.run(job_of(workspace), workspace / "new", "--resume", "--from",
                         run / "ckpt/cloud/step-00000004", "train.steps=7")
    assert "mean of the steps after step 4 only" in " ".join(result.stderr.split())
    assert [each["kind"] for each in harness.report(workspace / "new")["notices"]] == [
        "partial_loss"]


def test_a_divergence_names_the_way_back(workspace, run):
    result = harness.run(job_of(workspace), run, "--resume", "--from", "4",
                         "train.optimizer.lr=1e6", "train.optimizer.weight_decay=1",
                         "checkpoint.every=100")
    assert result.returncode == 3, result.stderr
    advice = result.stderr.partition("or go back to a checkpoint: ")[2].splitlines()[0]
    words = shlex.split(advice.replace("SMALLER", "0.001"))
    assert not harness.complete(run, harness.viaduct(*words[1:]))


def test_a_refusal_moves_nothing(workspace, run):
    next((run / "ckpt/onprem/step-00000008").glob("part-*")).write_bytes(b"damaged")
    next((run / "ckpt/cloud/step-00000008").glob("part-*")).write_bytes(b"damaged")
    for code, text, *args in [
            (4, "it has: 12, 8, 4", "--resume", "--from", "5"),
            (4, "no checkpoint", "--resume", "--from", "nowhere"),
            (3, "step-00000008", "--resume", "--from", "8"),
            (2, "train.batch was", "--resume", "--from", "4", "train.batch=8"),
            (2, "train.optimizer.name was", "--resume", "--from", "4", "train.optimizer.name=sgd"),
            (2, "3", "--resume", "--from", "4", "train.steps=3"),
            (2, "add --from STEP", "--resume", "train.optimizer.lr=1"),
            (6, "--resume", "--from", "4")]:
        result = harness.run(job_of(workspace), run, *args)
        assert (result.returncode, text in result.stderr) == (code, True), (args, result.stderr)
    assert steps_in(run / "ckpt/onprem") == [4, 8, 12]
    assert not list(run.rglob("set-aside*"))


@pytest.mark.parametrize("top", [{"sites": harness.one_site(2)}, {"sync": LOCAL}])
def test_a_new_run_begins_with_the_weights(workspace, run, top):
    """Its rate is too small to change a weight, and its seed would give other ones."""
    train = {**TRAIN, "steps": 2, "seed": 8, "optimizer": {"name": "adamw", "lr": 1e-30}}
    checkpoint = run / "ckpt/onprem/step-00000008"
    report = completed(job_of(workspace, train=train, **top), workspace / "new",
                       "--from", checkpoint)
    wanted = weights(checkpoint, workspace / "a.safetensors")
    assert wanted
    assert weights(workspace / "new", workspace / "b.safetensors") == wanted
    assert (report["steps"], report["lineage"]["from"]["step"]) == (2, 8)


def test_a_death_before_the_first_checkpoint_keeps_those_weights(workspace, run):
    job = job_of(workspace, sites=harness.one_site(1), checkpoint={"every": 100, "ram_every": 100})
    calm = completed(job, workspace / "calm", "--from", run)
    report = completed(job, workspace / "new", "--from", run, failpoint="worker-lanes:kill:7")
    assert report["restarts"]
    assert report["weights_sha256"] == calm["weights_sha256"]
    assert lines(workspace / "new")[0][1] < lines(run)[0][1]


def test_another_model_is_refused_before_the_directory_is_made(workspace, run):
    result = harness.run(job_of(workspace), workspace / "new", "--from", run, "model.hidden=[3]")
    assert (result.returncode, "another model" in result.stderr) == (2, True), result.stderr
    assert not (workspace / "new").exists()


def test_the_servers_name_a_tensor_that_differs(workspace, run):
    """With --worker, only the ranks know the model."""
    result = harness.run(job_of(workspace), workspace / "new", "--from", run, "model.hidden=[3]",
                         "--worker", script_that_runs_the_built_in_worker(workspace))
    assert result.returncode == 2, result.stderr
    assert "in the checkpoint and [" in " ".join(result.stderr.split())

    shutil.copytree(workspace / "new", workspace / "plain")
    job = job_of(workspace)
    completed(job, workspace / "new", "--from", workspace / "new/from")
    assert lines(workspace / "new")[0][1] < lines(run)[0][1]
    assert harness.report(workspace / "new")["lineage"]["from"]["step"] == 12
    report = completed(job, workspace / "plain")
    assert report["weights_sha256"] == harness.report(run)["weights_sha256"]
    assert not report["lineage"].get("from")


def submit(workspace, job, run, *args):
    """Returns the result, and a function that does what the job would do, on this host."""
    sbatch, wrapper = workspace / "bin/sbatch", workspace / "bin/here"
    sbatch.parent.mkdir(exist_ok=True)
    sbatch.write_text("#!/bin/sh\necho 4711\n")
    sbatch.with_name("squeue").write_text("#!/bin/sh\n")
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.quote(str(harness.PROGRAM))} "$@" $MORE '
                       'sites.0.via=local sites.0.slurm=null sites.0.time=null\n')
    for path in sbatch.parent.iterdir():
        path.chmod(0o755)
    env = harness.environment(PATH=f"{sbatch.parent}:{harness.environment()['PATH']}")

    def start(more=""):
        result = subprocess.run(["bash", run / "slurm/job.sh"], env={**env, "MORE": more},
                                capture_output=True, text=True, check=False, timeout=120)
        assert not harness.complete(run, result), result.stderr

    return harness.viaduct("submit", job, "--dir", run, "--program", wrapper, "sites.0.via=slurm",
                           *args, env=env), start


def test_a_job_uses_from_at_its_first_start_only(workspace, run):
    job, new = job_of(workspace), workspace / "new"
    for code, text, where, *args in [
            (4, "neither a checkpoint", new, "--from", "nowhere"),
            (2, "another model", new, "--from", run, "model.hidden=[3]"),
            (6, "already contains a run", run, "--from", run),
            (4, "it has: 12, 8, 4", run, "--resume", "--from", "5"),
            (2, "train.batch was", run, "--resume", "--from", "4", "train.batch=8")]:
        result, _ = submit(workspace, job, where, *args)
        assert (result.returncode, text in result.stderr) == (code, True), (args, result.stderr)
    assert not new.exists()

    for where, *args in [(new, "--from", run),
                         (run, "--resume", "--from", "4", "train.optimizer.lr=0.001")]:
        result, start = submit(workspace, job, where, *args)
        assert result.returncode == 0, result.stderr
        start()
        start("train.steps=14")
        assert harness.events(where, "resumed")[-1]["step"] == 12
    assert harness.report(new)["lineage"]["from"]["step"] == 12
    assert [rate for _, _, rate in lines(run)[3:5]] == [0.01, 0.001]
    assert len(harness.events(run, "rewound")) == 1


def script_that_runs_the_built_in_worker(folder):
    script = folder / "worker.sh"
    script.write_text(f'#!/bin/sh\nexec {harness.PROGRAM} worker --run "$VIADUCT_RUN" --site '
                      '"$VIADUCT_SITE" --rank "$VIADUCT_RANK" --incarnation '
                      '"$VIADUCT_INCARNATION"\n')
    script.chmod(0o755)
    return script


@pytest.mark.parametrize("back", [[], ["--from", "4"]])
def test_an_earlier_export_is_kept(workspace, run, back):
    earlier = (run / "export/float/model.onnx").read_bytes()
    completed(job_of(workspace), run, "--resume", "train.steps=14", "export=null", *back)
    assert (run / "set-aside-1/export/float/model.onnx").read_bytes() == earlier
    assert not (run / "export/float/model.onnx").exists()


def test_checkpoints_by_time(workspace, first):
    job, run = job_of(workspace, checkpoint={"every": "1s", "keep": 99}), workspace / "run"
    report = completed(job, run, failpoint=harness.paced(lane_ms=250))
    assert report["weights_sha256"] == harness.report(first)["weights_sha256"]
    steps = steps_in(run / "ckpt/onprem")
    assert 2 < len(steps) <= report["wall_seconds"] + 1
    assert steps_in(run / "ckpt/cloud") == steps
