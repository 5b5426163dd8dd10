"""With what `viaduct init` writes, real trainers continue from their save after a kill."""
import importlib
import os
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import harness
import pytest
import yaml

sys.path.append(str(Path(__file__).resolve().parents[1] / "public"))
programs, trials, sites, inputs = (importlib.import_module(f"public_{name}")
                                   for name in ("programs", "trial", "sites", "inputs"))
STEPS = 12
SCRIPTS = {"hf.py": """import torch, transformers as t
args, = t.HfArgumentParser(t.TrainingArguments).parse_args_into_dataclasses()
t.set_seed(0)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (256, 4))]
model = t.AutoModelForCausalLM.from_pretrained("@INPUTS/llama")
t.Trainer(model, args, train_dataset=rows).train(args.resume_from_checkpoint)
""", "fit.py": """import argparse, torch, lightning as L
from lightning.pytorch.demos.boring_classes import BoringModel
parser = argparse.ArgumentParser()
parser.add_argument("--devices", type=int, default=1)
parser.add_argument("--save")
args = parser.parse_args()
L.seed_everything(0)
trainer = L.Trainer(devices=args.devices, max_epochs=3, limit_train_batches=4, limit_val_batches=0)
trainer.fit(BoringModel(), ckpt_path=args.save)
""", "sft.yaml": """{model_name_or_path: "@INPUTS/llama", max_steps: 12, save_steps: 4,
stage: sft, do_train: true, dataset_dir: "@INPUTS", dataset: pairs, template: empty,
output_dir: saves/lora, overwrite_output_dir: true, report_to: none}
"""}
SHORT = f"--max_steps {STEPS} --save_steps 4 --bf16 false --report_to none"
PROGRAMS = {
    "trainer": programs.Program(f"@INPUTS/hf.py {SHORT}", ""),
    "trl": programs.Program(
        f"trl sft --model_name_or_path @INPUTS/llama --dataset_name @INPUTS/texts {SHORT}", ""),
    "fit": programs.Program("@INPUTS/fit.py", ""),
    "lightning-cli": programs.Program(
        "python3 @PROGRAMS/lightning_cli.py fit --seed_everything 0 --optimizer Adam "
        "--trainer.max_epochs 3", "", "litgpt"),
    "llama-factory": programs.Program("llamafactory-cli train @INPUTS/sft.yaml", "",
                                      "llama_factory")}


def install(packages):
    subprocess.run(["bash", "tests/oracle/venv.sh", packages or "frameworks"], cwd=harness.ROOT,
                   check=True)


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_kill(workspace, name):
    folder = workspace / "inputs"
    trial = trials.Trial(PROGRAMS[name], folder, workspace / "viaduct", ranks=2, faults=1)
    install(trial.program.packages)
    inputs.write_inputs(folder)
    for file, text in SCRIPTS.items():
        (folder / file).write_text(text.replace("@INPUTS", str(folder)))
    program, *args = programs.words(trial.program.command, folder, trial.ranks)
    before = set(folder.glob("*.yaml"))
    one_core = ["taskset", "-c", str(min(os.sched_getaffinity(0)))]     # so one rank per site
    subprocess.run([*one_core, harness.PROGRAM, "init", "--torch", program, "--sites", "2", "--",
                    *args], cwd=folder, check=True,
                   env=harness.environment(PATH=trial.environment()["PATH"]))
    path, = set(folder.glob("*.yaml")) - before
    spec = yaml.load(path.read_text(), yaml.BaseLoader)
    sites.run_over_sites(replace(trial, program=replace(
        trial.program, command=shlex.join([program, *spec["worker"]["args"]]),
        resume_args=" ".join(spec["worker"]["resume_args"]), folder=spec["checkpoint"]["folder"],
        environment={"ACCELERATE_TORCH_DEVICE": "cpu"} if name == "llama-factory" else {})))
    saved = programs.STEPS_BETWEEN_SAVES
    assert len(trial.losses(1, 0)) == STEPS - saved
    assert trial.losses(1, 0)[:2] == trial.losses(0, 0)[saved:saved + 2]
