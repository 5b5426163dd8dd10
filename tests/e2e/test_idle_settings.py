"""A setting takes effect, or is refused, or a message says so. A resume compares content."""
import json
import shutil

import harness
import pytest

SCRIPT = "worker={program: /usr/bin/env, args: [python3, train.py]}"
TWO = "sites=[{name: a}, {name: b}]"
TRAIN = {"steps": 4, "batch": 16, "lanes": 2}


def validate(folder, *overrides):
    (folder / "train.py").touch()
    script = any(each.startswith("worker") for each in overrides)
    spec = harness.tiny_spec(folder, images=512, evaluate=512, train=None, sites=None,
                             **({"model": None, "data": None} if script else {}))
    environment = harness.environment()
    environment.pop("OMP_NUM_THREADS", None)
    result = harness.viaduct("validate", spec, "--json", *(
        each.replace("train.py", str(folder / "train.py")) for each in overrides), env=environment)
    assert result.returncode == 0, result.stdout
    return [problem["path"] for problem in json.loads(result.stdout)]


@pytest.mark.parametrize(("overrides", "idle"), [
    ([SCRIPT, "train.optimizer.lr=1e-9"], ["train.optimizer"]),
    ([SCRIPT, "train.optimizer.name=sgd"], ["train.optimizer"]),
    ([SCRIPT, "train.optimizer={lr: 0.001, eps: 1e-8, beta2: 0.999}"], []),     # the defaults
    ([SCRIPT, "worker.env={OMP_NUM_THREADS: 1}", "sites=[{name: a, threads: 4}]"],
     ["sites[0].threads"]),
    ([SCRIPT, "sites=[{name: a, threads: 4}]"], []),
    (["train.optimizer={schedule: cosine, factor: 0.5, final: 0.1}"], ["train.optimizer.factor"]),
    (["train.optimizer={schedule: step, every: 5, final: 0.1}"], ["train.optimizer.final"]),
    (["train.optimizer.final=0.01", "export.prune.sparsity=0.5"], []),
    (["sync.between.codec=int8"], ["sync.between.codec"]),
    (["sync.between.codec=int8", TWO], []),
    (["checkpoint.ram_every=5", TWO], ["checkpoint.ram_every"]),
    (["checkpoint.ram_every=5", TWO, "sync.between.mode=local"], []),
    (["checkpoint.ram_every=5"], []),
    (["export.gate.max_drop=0.01"], ["export.gate.max_drop"]),
    (["export.gate.max_drop=0.01", "export.quantize={}"], []),
    (["coordinator.silence_seconds=20"], []),
])
def test_a_key_without_effect_gets_a_warning(tmp_path, overrides, idle):
    assert validate(tmp_path, *overrides) == idle


@pytest.mark.parametrize(("words", "idle"), [
    ("ckpt ls nothing --dtype bf16", "--dtype"),
    ("ckpt convert nothing out.safetensors --dtype bf16 --json", None),
    ("models ls --registry nothing --alias x", "--alias"),
    ("models rollback m --registry nothing --alias x --reason y", None),
    ("bench train nothing --ranks 2", "--ranks"),
    ("bench train nothing --full --steps 3", "--steps"),
    ("bench train nothing sites.0.threads=4", "sites.0.threads"),
    ("eval nothing train.batch=4", "train.batch"),
    ("eval nothing data.eval.images=x", None),
    ("slurm render nothing --token x", "--token"),
])
def test_an_option_without_effect_gets_a_warning(words, idle):
    said = harness.viaduct(*words.split()).stderr
    assert f"{idle} has no effect" in said if idle else "no effect" not in said


def test_bench_says_that_it_makes_no_local_steps(tmp_path):
    job = harness.tiny_spec(tmp_path, images=512, evaluate=512, sync={"between": {"mode": "local"}})
    assert "between has no effect" in harness.viaduct("bench", "train", job, "--steps=1").stderr


@pytest.mark.parametrize("words", ["stop r", "status r", "logs r", "ckpt ls r", "schema"])
def test_a_command_without_a_spec_warns_of_overrides(words):
    plain, more = (harness.viaduct(*words.split(), *rest) for rest in ([], ["train.steps=3"]))
    assert more.returncode == plain.returncode
    assert "train.steps has no effect" in more.stderr


def test_a_resume_takes_moved_data_and_refuses_changed_data(workspace):
    job = harness.tiny_spec(workspace, images=512, evaluate=512, train=TRAIN, export=None,
                            sites=harness.one_site(1))
    run, moved = workspace / "run", workspace / "moved.gz"
    assert harness.run(job, run, "export=null").returncode == 0
    idle = harness.run(job, run, "--resume", "export=null", "checkpoint.keep=9")
    assert "no effect:\n  checkpoint.keep was 3 and is 9" in idle.stderr

    more = "--resume", "export=null", "train.steps=8", f"data.train.images={moved}"
    shutil.copy(harness.cut("t10k-images-idx3", 512, 3, True), moved)
    refused = harness.run(job, run, *more)
    assert (refused.returncode, harness.report(run)["status"]) == (2, "completed")
    assert "different training data" in refused.stderr

    shutil.copy(harness.cut("train-images-idx3", 512, 3, True), moved)
    assert harness.run(job, run, *more).returncode == 0
    assert (harness.report(run)["steps"], harness.report(run)["notices"]) == (8, [])


def test_a_c_trainer_that_ignores_keys_is_told_of(workspace):
    job = harness.tiny_spec(workspace, model=None, data=None, sites=harness.one_site(1),
                            worker={"program": str(harness.driver("tuned_trainer"))},
                            train={**TRAIN, "optimizer": {"lr": 0.5}},
                            sync={"between": {"mode": "local"}})
    result = harness.run(job, workspace / "run", "export=null", TUNED="adamw")
    assert result.returncode == 0, result.stderr
    assert "train.optimizer of the spec has no effect" in result.stderr
    assert "sync.between.every of the spec is 50, and has no effect" in result.stderr


def test_a_resume_says_which_changes_have_no_effect(workspace):
    job = harness.tiny_spec(workspace, images=256, evaluate=64, train=TRAIN,
                            sites=harness.one_site(1), export={"to": ["onnx"], "quantize": None})
    run = workspace / "run"
    assert not harness.complete(run, harness.run(job, run))
    said = harness.run(job, run, "--resume", "export.to=[safetensors]").stderr
    assert "these changes have no effect" in said
    advice = said.partition("to export again: viaduct ")[2].splitlines()[0]
    assert advice == "export RUN export.KEY=VALUE"
    assert harness.viaduct("export", run, "export.to=[safetensors]").returncode == 0
    assert list((run / "export").rglob("*.safetensors"))
    said = harness.run(job, run, "--resume", "train.steps=9").stderr
    assert "the end of this run replaces the model in export/" in said


def test_a_trainer_without_local_steps_is_told_of_ram_every(workspace):
    job = harness.tiny_spec(workspace, model=None, data=None, export=None, train=TRAIN,
                            sites=[{"name": "a", "ranks": 1, "ps_shards": 1}],
                            worker={"program": str(harness.driver("own_trainer"))},
                            checkpoint={"ram_every": 3})
    result = harness.run(job, workspace / "run")
    assert result.returncode == 0, result.stderr
    assert "checkpoint.ram_every of the spec has no effect" in result.stderr
