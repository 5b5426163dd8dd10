"""`init` writes only resume arguments that reach the trainer, and `validate` warns of others."""
import contextlib
import importlib
import json
import os
import random
import shlex
import sys
from pathlib import Path

import pytest
from test_init_hub import call

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))
answers = importlib.import_module("viaduct.recipes.answers")

HEAD = """import argparse, glob, os, sys, time, lightning as L
from pathlib import Path
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.cli import LightningCLI
from transformers import HfArgumentParser, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint
def parse():
    parser = argparse.ArgumentParser()
    parser.add_argument("-o", "--out", default="saves")
    parser.add_argument("--resume-wandb", action="store_true")
    parser.add_argument("--again", action="store_true")
    parser.add_argument("--from", dest="save")
    parser.add_argument("--gpus", type=int, default=1)
    return parser.parse_args()
"""
PARSED = """own, a = HfArgumentParser((Own, TrainingArguments)).parse_args_into_dataclasses()
t = Trainer(model, args=a)
"""
PASSES = PARSED + "t.train(resume_from_checkpoint=a.resume_from_checkpoint)"
OWN = "a = parse()\nt = Trainer(model, TrainingArguments(f'{a.out}/x'))\n"
FIT = "a = parse()\nL.Trainer(devices=a.gpus, %s).fit(model, ckpt_path=a.save)"
LOADS = ("import json, yaml\na = parse()\n%s\n"
         "Trainer(model, TrainingArguments(c['output_dir'])).train(a.save)")
NEWEST = "--resume_from_checkpoint o/checkpoint-*"
VERSIONS = "lightning_logs/version_*/checkpoints/*.ckpt"
RESUMING = [
    (PASSES, "t.py --output-dir=./o/", "o", NEWEST),
    (PASSES, "t.py", "out", "--resume_from_checkpoint out/checkpoint-*"),
    (PASSES, "accelerate launch --num_processes 2 t.py --output_dir o", "o", NEWEST),
    (PASSES, "deepspeed t.py --output_dir o", "o", NEWEST),
    (PASSES, "python3 -u -m t --output_dir o", "o", NEWEST),
    (PARSED + "t.train(get_last_checkpoint(a.output_dir) if os.path.isdir(a.output_dir) else None)",
     "t.py", "out", ""),
    (PARSED + "if list(Path(a.output_dir).glob('checkpoint-*')): t.train(True)\nelse: t.train()",
     "t.py", "out", ""),
    (OWN + "t.train(a.again)", "t.py", "saves/x", "--again"),
    (OWN + "t.train('--resume' in sys.argv)", "t.py", "saves/x", "--resume"),
    (OWN + "t.train(a.save or None)", "t.py -o o", "o/x", "--from o/x/checkpoint-*"),
    *((LOADS % load, "t.py -o c.yaml", "o", "--from o/checkpoint-*") for load in (
        "c = yaml.safe_load(open(a.out))", "with open(a.out) as f: c = json.load(f)",
        "c = yaml.safe_load(Path(a.out).read_text())")),
    (FIT % "", "t.py", "lightning_logs", f"--from {VERSIONS}"),
    (FIT % "callbacks=[ModelCheckpoint(Path(a.out) / 'c')]", "t.py", "saves/c",
     "--from saves/c/*.ckpt"),
    (FIT % "logger=False", "t.py", "checkpoints", "--from checkpoints/*.ckpt"),
    ("LightningCLI(Model)", "t.py", "lightning_logs", f"--ckpt_path {VERSIONS}"),
    ("LightningCLI(Model)", "t.py fit -c c.yaml", "o", "--ckpt_path o/*.ckpt"),
    ("LightningCLI(Model)", "t.py fit -c c.yaml --trainer.callbacks.dirpath p", "p",
     "--ckpt_path p/*.ckpt"),
    ("", "llamafactory-cli train --output_dir o", "o", NEWEST),
    ("", "llamafactory-cli train c.yaml", "o", "resume_from_checkpoint=o/checkpoint-*"),
    ("", "swift sft c.yaml", "o", "--resume_from_checkpoint o/v*/checkpoint-*"),
    ("", "litgpt pretrain --out_dir o", "o", "--resume o/step-*/lit_model.pth")]


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    Path("c.yaml").write_text(json.dumps({"output_dir": "o", "trainer": {"callbacks": [
        {"class_path": "ModelCheckpoint", "init_args": {"dirpath": "o"}}]}}))
    Path("t.sh").write_text("#!/bin/bash\npython3 t.py\n")


def start_of(source, command, head=HEAD):
    Path("t.py").write_text(head + source)
    program, *args = command.split()
    return answers.Start(program, args, answers.Setting(ranks=2, on_cpus=False))


@pytest.mark.parametrize(("source", "command", "folder", "resume_args"), RESUMING)
def test_a_proposal_gets_no_warning(source, command, folder, resume_args):
    start = start_of(source, command)
    assert [line for line in answers.propose(start) if line[0] != "arg"] == [
        ("folder", folder), ("resumes", ""), *(("resume_arg", w) for w in resume_args.split())]
    assert list(answers.check(start, folder, resume_args.split())) == []


@pytest.mark.parametrize(("source", "command", "why"), [
    (PARSED + "t.train()  # resume_from_checkpoint=True", "t.py", "passes the save on"),
    (PARSED + "t.train(pick(a.resume_from_checkpoint))", "t.py", "no argument"),
    (PARSED + "t.train(glob.glob('out/checkpoint-*')[0])", "t.py", "no argument"),
    (PARSED + "t.train(get_last_checkpoint('other'))", "t.py", "no argument"),
    (PASSES.replace("t = ", "a.output_dir += time.ctime()\nt = "), "t.py", "cannot tell where"),
    (PASSES.replace("t = ", "if x(): a.output_dir = 'b'\nt = "), "t.py", "cannot tell where"),
    ("class Trainer(Trainer):\n    def train(self, **_): pass\n" + PASSES, "t.py", "cannot tell"),
    (LOADS % "c = own(a.out)", "t.py -o c.yaml", 'write resume_args: [--from, "o/checkpoint-*"]'),
    (LOADS % "c = json.load(open(a.out))", "t.py -o c.yaml output_dir=p", '"p/checkpoint-*"]'),
    (PASSES + "\n" + PASSES, "t.py", "several trainers"),
    (PASSES, "t.py --save_only_model", "lacks the optimizer"),
    (PASSES, "t.py --save_strategy no", "save_strategy"),
    (FIT % "callbacks=ModelCheckpoint(save_weights_only=True)", "t.py", "save_weights_only"),
    (FIT % "**more", "t.py", "cannot tell where"),
    ("L.Trainer().fit(model, ckpt_path='last')", "t.py", "new version's folder"),
    ("LightningCLI(Model)", "t.py fit --trainer.logger false", "config.yaml"),
    ("", "llamafactory-cli train c.yaml stage=ppo", "stage ppo"),
    ("", "llamafactory-cli train absent.yaml", "missing"),
    ("", "./t.sh", '"$@"'),
    ("def f(x): " + "f(x + x); " * 9 + "\nf('a')", "t.py", "too long")])
def test_init_says_what_it_cannot_know(source, command, why):
    answer = dict(answers.propose(start_of(source, command)))
    assert "resumes" not in answer and why in answer["lack"]


@pytest.mark.parametrize(("source", "command", "resume_args", "why"), [
    (PARSED + "t.train()", "t.py --output_dir o", NEWEST, "from the beginning"),
    (PARSED + "t.train(True)", "t.py --output_dir o", "", "the first start fails"),
    (PASSES, "t.py --output_dir o", "", "write [--resume_from_checkpoint, o/checkpoint-*]"),
    (PASSES, "t.py --output_dir other", NEWEST, "saves in other"),
    (FIT % "default_root_dir='o'", "t.py", "--from x", "Set devices=2"),
    ("", "llamafactory-cli train c.yaml", NEWEST, "key=value"),
    ("", "./t.sh", NEWEST, '"$@"'),
    ("", "./t.sh", "", None),
    (PASSES, "t.py --output_dir o/below", "--resume o/below/checkpoint-*", None),
    (PARSED + "t.train(pick())", "t.py --output_dir o", "", None)])
def test_validate_warns_only_if_it_is_sure(source, command, resume_args, why):
    said = answers.check(start_of(source, command), "o", resume_args.split())
    assert [why in each for each in said] == ([True] if why else [])


@pytest.mark.parametrize(("source", "command", "is_titan"), [
    ("", "torchrun -m torchtitan.train --module m --config c", True),
    ("from torchtitan.trainer import Trainer", "t.py", True),
    ("import torchtitan.train", "python3 t.py", True),
    ("", "./run.sh", True),
    (PASSES + "  # faster than torchtitan", "t.py --output_dir torchtitan", False)])
def test_init_names_the_switch_for_the_graphs_of_torchtitan(source, command, is_titan):
    Path("run.sh").write_text('#!/bin/sh\ntorchrun -m torchtitan.train "$@"\n')
    said = [text for _, text in answers.propose(start_of(source, command))]
    assert any("config.training.disable_cuda_graphs = True" in text for text in said) == is_titan


def test_saves_by_time_make_up_for_those_of_the_program():
    start = start_of(PASSES, "t.py --output_dir o --save_strategy no")
    assert "save_strategy" in next(answers.check(start, "o", NEWEST.split()))
    start.setting = answers.Setting(ranks=2, on_cpus=False, every_s=60)
    assert list(answers.check(start, "o", NEWEST.split())) == []


def test_drawn_scripts_raise_no_other_error():
    draw = random.Random(1)
    for _ in range(100):
        source, command, *_ = draw.choice(RESUMING)
        parts = (HEAD + source).replace("(", "(\0").replace("=", "=\0").split("\0")
        parts[draw.randrange(len(parts))] += draw.choice([
            "[[]] or ", "{'a': {}} if 1 else ", "None and ", "7 or ", "*", "**", "not ", "parse, "])
        start = start_of("".join(parts), command, head="")
        assert {"resumes", "lack"} & dict(answers.propose(start)).keys()
        with contextlib.suppress(answers.Unreadable):
            assert all(answers.check(start, "o", []))


@pytest.mark.parametrize(("args", "folder"), [
    ("--output_dir=out --data_dir data", "out"), ("--out-dir ./a/b/", "a/b"), ("--output o", "o"),
    ("--work-dir w --log-dir logs", "w"), ("--save_dir a --save_dir b", "b"),
    ("hydra.run.dir=h", "h"), ("+trainer.default_root_dir=r", "r"), ("--job.dump_folder d", "d"),
    ("--output_dir o --checkpoint_dir c", "c"), ("--output_dir o --ckpt_dir o/c", "o"),
    ("--checkpoint_dir pretrained --out_dir o", "o"), ("--logs l", "l"),
    ("--config c.yaml", "o"), ("c.yaml --output_dir p", "p"), ("nested.yaml", "n"),
    # Inputs, files, places of other things, and names that the program completes
    ("--checkpoint_dir pretrained --model_dir pretrained", ""), ("--model_path org/model", ""),
    ("--output model.pt", ""), ("--output_dir .", ""), ("--output_dir s3://bucket/o", ""),
    ("--logger.save_dir w --eval.output_dir e", ""), ("--output_dir o/{time}", ""),
    ("--out_dir a --save_dir b", ""), ("--output --lr 1", ""), ("cycle.yaml t.yaml", "")])
def test_the_folder_of_any_other_program(args, folder):
    Path("pretrained").mkdir()
    Path("pretrained/model.pt").touch()
    Path("nested.yaml").write_text("{data: {out: d}, checkpoint: {folder: n}, output: 5}")
    Path("cycle.yaml").write_text("&top {a: *top, b: *top}")
    start = start_of("import toolkit\ntoolkit.fit()", f"t.py {args}")
    answer = dict(answers.propose(start))
    assert answer.get("folder", "") == folder and "resumes" not in answer


def test_init_says_that_the_folder_is_a_guess(tmp_path):
    start_of("import toolkit\ntoolkit.fit()", "t.py")
    said = call(tmp_path, "init --torch t.py --sites 2 -- --output_dir=out").stderr
    assert "Took checkpoint.folder from --output_dir: out" in said and "rehearse t.yaml" in said
    assert "\ncheckpoint:\n  folder: out " in Path("t.yaml").read_text()
    assert call(tmp_path, "validate t.yaml").returncode == 0


def test_the_commands(tmp_path):
    start_of(PASSES, "t.py")
    words = shlex.join(["--output_dir", "my out", "a,b", "${x}", "", "null", "-h"])
    assert "viaduct rehearse" in call(tmp_path, f"init --torch t.py --sites 2 -- {words}").stderr
    spec = Path("t.yaml").read_text()
    assert 'args: [--output_dir, "my out", "a,b", "$${x}", "", "null", -h' in spec
    assert '\n  resume_args: [--resume_from_checkpoint, "my out/checkpoint-*"]' in spec
    assert '\n  folder: "my out"' in spec
    done = call(tmp_path, "validate t.yaml")
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    for overrides, why in (("worker.resume_args=[]", "from the beginning"),
                           ("worker.program=python3 worker.args=[-m,absent]", "no module absent")):
        done = call(tmp_path, f"validate t.yaml {overrides}")
        assert done.returncode == 0 and why in done.stderr, done.stderr


@pytest.mark.parametrize(("args", "mode"), [("", "script"), ("--deepspeed z.json", "torchrun")])
def test_a_trainer_that_cannot_resume(tmp_path, args, mode):
    start_of(PARSED + "t.train()", "t.py")
    assert "passes the save on" in call(tmp_path, f"init --torch t.py -- {args}").stderr
    spec = Path("t.yaml").read_text()
    assert f"\nparallel: {mode} " in spec and "\n  resume_args" not in spec
