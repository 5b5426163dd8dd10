"""Each way to start a program whose trainer Viaduct adapts without a line."""
import json
import os
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from loop import forks, own_runs

sys.path.append(str(harness.ROOT / "tests/compress"))
pytestmark = pytest.mark.usefixtures("frameworks")
TRAINER = own_runs.HERE / "unchanged_trainer.py"


def test_the_spare_process_and_a_fresh_interpreter_agree(workspace: Path) -> None:
    forked, fresh = workspace / "forked", workspace / "fresh"
    own_runs.completed(own_runs.write_spec(forked, TRAINER, forked, 4))
    own_runs.completed(own_runs.write_spec(fresh, TRAINER, fresh), VIADUCT_SPARE="off")
    assert "by a fork" in (forked / "run/log/agent-b.jsonl").read_text()
    assert "fresh interpreter" not in (forked / "run/log/worker-b-0.out").read_text()
    assert (forked / "killed").exists()
    assert (forked / "result.json").read_text() == (fresh / "result.json").read_text()


def test_plan_and_rehearse(workspace: Path) -> None:
    env = harness.environment(VIADUCT_SPARE="off", TEST_SITECUSTOMIZE="1", TMPDIR=str(workspace))
    programs = {"trainer": [], "lightning": ["lightning.pytorch", "ddp"]}
    with forks.path("transformers.trainer", "transformers.models.llama.modeling_llama",
                    "lightning.pytorch") as env["PATH"]:
        for name, words in programs.items():
            folder = workspace / name
            spec = own_runs.write_spec(folder, own_runs.HERE / f"unchanged_{name}.py", folder,
                                       *words)
            plan = harness.viaduct("plan", spec, env=env, timeout=own_runs.TIMEOUT_S)
            assert plan.returncode == 0 and " parameters" in plan.stdout, plan.stdout + plan.stderr
            done = harness.viaduct("rehearse", spec, "--json", "--steps", 3, "--in-place", env=env,
                                   timeout=own_runs.TIMEOUT_S)
            assert done.returncode == 0, done.stdout + done.stderr
            said = json.loads(done.stdout)
            assert (said["verdict"], said["torchrun"]["verdict"]) == ("same", "same")
            assert not (folder / "result.json").exists()


def test_the_other_package_of_lightning(workspace: Path) -> None:
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=harness.ROOT,
                   check=True)
    own_runs.completed(own_runs.write_spec(workspace, own_runs.HERE / "unchanged_lightning.py",
                                           workspace, "pytorch_lightning", "ddp", "killed"))
    assert (workspace / "killed").exists()
    assert json.loads((workspace / "result.json").read_text())["steps"] == 9


def test_the_command_of_trl(workspace: Path) -> None:
    import tiny_llama
    import tiny_tokenizer
    words = tiny_tokenizer.of_words(" ".join(tiny_llama.SENTENCES))     # `frameworks` is offline
    base, data = workspace / "base", workspace / "data"
    tiny_llama.new_model(words).save_pretrained(base)
    words.save_pretrained(base)
    data.mkdir()
    (data / "train.jsonl").write_text("".join(
        json.dumps({"text": text}) + "\n" for text in tiny_llama.SENTENCES))
    spec = own_runs.write_spec(
        workspace, "trl", "sft", "--model_name_or_path", base, "--dataset_name", data,
        "--output_dir", workspace / "out", "--use_cpu", "--bf16", "false", "--report_to", "none",
        "--num_train_epochs", 1, "--per_device_train_batch_size", 8, "--use_peft",
        export={"to": ["huggingface"]})
    report = own_runs.completed(spec, PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                                HF_HUB_OFFLINE="1", HF_HOME=str(workspace / "cache"))
    assert report["steps"] == len(tiny_llama.SENTENCES) // 16
    assert (workspace / "run/export/huggingface/tokenizer.json").exists()
