"""A lost run directory or a damaged copy in memory changes no weight; a changed run is refused."""
import json
import os
import shutil
import signal
from pathlib import Path

import harness
import pytest

TRAIN = {"steps": 12, "batch": 64, "lanes": 4, "seed": 7, "deterministic": True,
         "optimizer": {"name": "adamw", "lr": 0.01}}
EXPORT = {"to": ["safetensors"], "prune": {"sparsity": 0.5, "epochs": 1},       # steps 13 to 20
          "gate": {"max_total_drop": 1}}
SMALL = {"images": 512, "evaluate": 128, "train": TRAIN}


@pytest.fixture(scope="module")
def original():
    with harness.workspace() as folder:
        job = harness.tiny_spec(folder, **SMALL, export=EXPORT,
                                checkpoint={"every": "4 steps", "keep": 9})
        run = Path(folder, "run")
        wrong = harness.complete(run, harness.run(job, run))
        assert not wrong, wrong
        yield job, run


def rescued(run, to, step, site="cloud"):
    shutil.copytree(run / f"ckpt/cloud/step-{step:08}", to / f"ckpt/{site}/step-{step:08}")
    return to


def test_one_checkpoint_folder_is_enough(original, workspace):
    job, run = original
    again = rescued(run, workspace / "again", 8, "a-site-that-is-gone")
    result = harness.run(job, again, "--resume")
    wrong = harness.complete(again, result, harness.report(run)["weights_sha256"])
    assert not wrong, wrong
    assert [e["step"] for e in harness.events(again, "resumed")] == [8]
    assert harness.exported(again) == harness.exported(run) != ""


def test_pruning_continues_and_its_export_asks_for_the_unpruned_weights(original, workspace):
    job, run = original
    again = rescued(run, workspace / "again", 16)
    result = harness.run(job, again, "--resume")
    assert "Each site keeps it as step-00000012" in result.stderr
    assert (result.returncode, harness.report(again)["checkpoint"]["step"]) == (3, 20)
    wrong = harness.complete(again, harness.run(job, rescued(run, again, 12), "--resume"))
    assert not wrong, wrong
    assert harness.exported(again) == harness.exported(run) != ""


def test_the_manifest_refuses_another_spec(original, workspace):
    job, run = original
    again = rescued(run, workspace / "again", 16)
    for restored in (False, True):
        for change, words in [("train.seed=8", "train.seed was 7 and is 8 now"),
                              ("train.optimizer.lr=0.02", "train.optimizer.lr was"),
                              ("model.hidden=[9]", "model.hidden"),
                              ("export.prune.sparsity=0.6", "after pruning has begun"),
                              ("train.steps=13", "after pruning has begun")]:
            result = harness.run(job, again, "--resume", change)
            assert result.returncode == 2, (change, result.stderr)
            assert words in result.stderr
        assert (again / "state/job").exists() == restored
        # as at a joined machine, but with a spec.yaml that says what the next resume says
        shutil.copy(run / "state/job", again / "state")
        text = (run / "spec.yaml").read_text()
        (again / "spec.yaml").write_text(text.replace("seed: 7", "seed: 8"))
    assert "continue it with --resume" in harness.run(job, again).stderr
    shutil.copy(run / "state/tls/ca.pem", again / "state/tls")
    assert "belongs to a machine that joined" in harness.run(job, again, "--resume").stderr


def test_the_manifest_refuses_other_data_under_the_same_name(workspace):
    job = Path(harness.tiny_spec(workspace, **SMALL, export=None))
    spec = json.loads(job.read_text())
    files = spec["data"]["train"]
    images = files["images"]
    files["images"] = shutil.copy(images, workspace / "images.gz").as_posix()
    job.write_text(json.dumps(spec))
    assert harness.run(job, workspace / "run").returncode == 0
    again = rescued(workspace / "run", workspace / "again", 12)

    shutil.copy(harness.cut("t10k-images-idx3", 512, 3, True), files["images"])
    result = harness.run(job, again, "--resume", "train.steps=16")
    assert result.returncode != 0
    assert "different training data" in result.stderr
    # Again, with a log that has no declaration, and a coordinator that knows only that log.
    process = harness.start(job, again, "--resume", "train.steps=16",
                            f"sites={json.dumps(harness.one_site(1))}",
                            failpoint="worker-join:stop")
    [worker] = harness.wait_for(lambda: harness.paused_pids(again, "worker"))
    os.kill(harness.processes(again, "coordinator")[0][0], signal.SIGKILL)
    harness.wait_for(lambda: harness.events(again, "restarted"))
    os.kill(worker, signal.SIGCONT)
    assert "different training data" in process.communicate(timeout=120)[1]
    shutil.copy(images, files["images"])
    wrong = harness.complete(again, harness.run(job, again, "--resume", "train.steps=16"))
    assert not wrong, wrong


def test_checkpoints_of_another_run_are_refused(original, workspace):
    job, run = original
    other = workspace / "other"
    assert harness.run(job, other, "train.steps=4", "export=null").returncode == 0
    mixed = rescued(other, rescued(run, workspace / "mixed", 8), 4)
    assert "checkpoints of different runs" in harness.run(job, mixed, "--resume").stderr
    result = harness.run(job, rescued(run, other, 8), "--resume")
    assert result.returncode != 0
    assert "is a checkpoint of another run" in result.stderr


def test_a_damaged_folder_is_no_reason_to_begin_again(original, workspace):
    job, run = original
    again = rescued(run, workspace / "again", 8)
    part = next(again.glob("ckpt/*/*/part-*.h5"))
    part.write_bytes(part.read_bytes()[:-1] + b"x")
    result = harness.run(job, again, "--resume")
    assert result.returncode == 4
    assert "damaged" in result.stderr


@pytest.mark.parametrize("damage", ["bytes", "size"])
def test_a_damaged_copy_in_memory_falls_back_to_the_checkpoint(workspace, damage):
    job = harness.tiny_spec(workspace, **SMALL, export=None, sites=harness.one_site(1),
                            checkpoint={"every": "4 steps"})
    run = workspace / "run"
    process = harness.start(job, run, failpoint="worker-reduce:stop:8")
    [worker] = harness.wait_for(lambda: harness.paused_pids(run, "worker"))
    [segment] = {line.split()[-1] for line in Path(f"/proc/{worker}/maps").read_text().splitlines()
                 if line.endswith("-ram-0")}
    size = os.path.getsize(segment)
    with open(segment, "r+b") as memory:
        if damage == "size":
            memory.truncate(4096)
        else:
            memory.seek(4096)
            memory.write(b"x" * (size - 4096))
    os.kill(worker, signal.SIGKILL)
    _, process.stderr = process.communicate(timeout=120)
    wrong = harness.complete(run, process, harness.reference(job))
    assert not wrong, wrong
    # The checkpoint of step 4 may not have been written yet.
    assert [e["step"] for e in harness.events(run, "rollback")] in ([4], [0])
