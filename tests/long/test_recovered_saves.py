"""The recovery run of an unchanged program, from the training to the student's files."""
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import harness
import pytest
import torch
import transformers
from loop.test_own_launchers import cluster
from safetensors.torch import load_file
from serve_rig import Models
from torchrun.runs import World

from viaduct.torchrun.export import first_save

sys.path.append(str(harness.ROOT / "tests/compress"))
import tiny_llama  # noqa: E402

__all__ = ["cluster"]
PROGRAM = harness.ROOT / "tests/torchrun/scripts/recovered.py"
EXPORT = "import train\ndef export():\n    return {{**train.export(), {more}}}\n"
STEPS = 40


@pytest.fixture(scope="module", autouse=True)
def _packages() -> None:
    subprocess.run(["bash", "tests/oracle/venv.sh", "shrink"], cwd=harness.ROOT, check=True)


@pytest.fixture(autouse=True)
def _with_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VIADUCT_EXPORT_TRIAL", raising=False)


class Recovered(World):
    def __init__(self, folder: Path, export: dict[str, Any], **options: Any) -> None:
        self.notes = folder / "notes"
        self.notes.mkdir()
        super().__init__(folder, folder / "work/train.py", saves="out", resume_args=[],
                         worker={"env": {"NOTES": str(self.notes)}}, export=export, **options)
        shutil.copy(PROGRAM, folder / "work/train.py")
        self.second = self.dir / "recovery"
        self.returns("")
        for site in () if options.get("hub") else folder.glob("sites/*"):
            shutil.copy(folder / "work/export.py", site)

    def returns(self, more: str) -> None:
        (self.folder / "work/export.py").write_text(EXPORT.format(more=more))

    def edit_model(self) -> None:
        """As a person may, once the run has begun. The recovery must use the code that trained."""
        self.wait_for((self.dir / "state/coordinator.addr").exists)
        program = self.folder / "work/train.py"
        program.write_text(program.read_text().replace("def net(width=16)", "def net(width=24)"))

    def story(self) -> str:
        return f"{super().story()}\n{harness.logs(self.second)}"

    def exports(self, *keys: str, code: int = 0) -> None:
        assert self.viaduct("export", self.dir, *keys).wait() == code, self.story()

    def student(self) -> dict[str, Any]:
        """The section `export` of a completed recovery from the first run's weights."""
        first, second = harness.report(self.dir), harness.report(self.second)
        assert (second["status"], second["steps"]) == ("completed", STEPS), self.story()
        assert second["lineage"]["recovers"]["weights_sha256"] == first["weights_sha256"]
        return second["export"]

    def held(self, process: subprocess.Popen[bytes], count: int) -> list[int]:
        def pids() -> list[int]:
            assert process.poll() is None, self.story()
            return [int(path.name[len("held-"):]) for path in self.notes.glob("held-*")]
        self.wait_for(lambda: len(pids()) >= count)
        return pids()


def wishes(**keys: Any) -> dict[str, Any]:
    return {"script": "export.py", "recover": {"steps": STEPS}, "gate": {
        "max_drop": 0.05, "max_total_drop": 0.05}, **keys}


def zeros(run: Path) -> float:
    tensors = load_file(run / "export/float/model.safetensors")
    return float(torch.cat([tensors[name].flatten() == 0 for name in ("0.weight", "3.weight")])
                 .float().mean())


def test_three_sites_prune_and_quantize(workspace: Path) -> None:
    world = Recovered(workspace, wishes(prune={"sparsity": 0.5}, quantize={"bits": 8},
                                        registry=str(workspace / "models")), ranks=(2, 1, 1))
    process = world.start()
    world.edit_model()
    world.ends(process)
    told = world.student()
    assert told["served"]["quantized"] and told["served"]["passed"], told
    assert zeros(world.dir) == 0 and zeros(world.second) == pytest.approx(0.5, abs=0.01)
    # The gate's reference is the model that the program has saved.
    assert told["served"]["trained_score"] > 0.95
    assert not world.notices("export_will_fail")
    assert not harness.events(world.second, "notice")
    registry = Models(workspace / "models", "world")
    assert told["served"]["sha256"] in registry("show", "world", 1, "--json").stdout
    assert registry("show", "world", 2, code=None).returncode

    # 40 steps of four ranks are 10 epochs. Before those, each rank surveys the data.
    read = Counter(index for path in world.notes.glob("read-*")
                   for index in path.read_text().split()[-STEPS * 16:])
    assert len(read) == 256 and set(read.values()) == {10}
    # Each site has the teacher, though checkpoint.replicas is 2.
    assert len({max(world.dir.glob(f"ckpt/{site}/step-*")).name for site in "abc"}) == 1

    world.returns('"weights": "epoch-0.pt"')
    world.exports(code=3)
    assert "now takes other weights (epoch-0.pt)" in world.terminal()


def test_a_finished_run_gets_students_and_one_survives_a_kill_and_a_stop(
        workspace: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(harness.ROOT / "build/venv-oracle/torchao"),
                       prepend=os.pathsep)
    world = Recovered(workspace, {})
    world.completed()
    keys = ("export.script=export.py", f"export.recover.steps={STEPS}",
            "export.gate.max_total_drop=1")
    (world.notes / "hold").touch()
    process = world.viaduct("export", world.dir, *keys, "export.shrink.channels=0.5")
    os.kill(world.held(process, 2)[0], signal.SIGKILL)
    stop = world.viaduct("stop", world.dir)
    (world.notes / "hold").unlink()
    assert stop.wait() == 0 and process.wait() in (0, 75), world.story()
    world.exports(*keys, "export.shrink.channels=0.5")
    shrink = world.student()["shrink"]
    assert shrink["parameters_after"] < 0.3 * shrink["parameters_before"]
    assert not list(world.second.glob("state/rank-*/viaduct.plain.*"))

    world.exports(*keys, "export.shrink.student=true", "export.quantize.aware=true")
    told = world.student()
    assert "trained for its quantization" in told["shrink"]["summary"]
    assert load_file(world.second / "export/float/model.safetensors")["0.weight"].shape[0] == 4
    assert told["served"]["quantized"] and (world.dir / "recovery-1").is_dir()


def test_an_asked_recovery_reads_the_disk_and_keeps_its_teacher(workspace: Path) -> None:
    world = Recovered(workspace, {}, ranks=(1, 1))
    world.completed()
    with (workspace / "work/train.py").open("a") as program:
        program.write("def load_data():\n    return Stripes(0)\n")
    world.returns('"train": train.load_data()')
    for site in workspace.glob("sites/*"):
        shutil.copy(workspace / "work/export.py", site)
    world.exports("export.script=export.py", f"export.recover.steps={STEPS}",
                  "export.gate.max_total_drop=1", "export.prune.sparsity=0.5")
    assert world.student()["shrink"]["sparsity"] == pytest.approx(0.5, abs=0.01)
    assert not re.search(r"own loop|run\.(export|loader|leave)|parsed the command", world.story())

    # As at a joined site, no lineage tells that the teacher is another one.
    (world.second / "lineage.json").unlink()
    world.returns('"weights": "epoch-0.pt"')
    assert world.viaduct("export", world.second).wait() == 3, world.story()
    assert "learned from other weights" in world.terminal()


def test_sites_follow_an_encrypted_hub_with_the_code_that_trained(workspace: Path) -> None:
    key = workspace / "run.key"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    world = Recovered(workspace, wishes(prune={"sparsity": 0.5}), hub=True,
                      encryption={"key": str(key)},
                      sync={"between": {"mode": "local", "every": 4, "codec": "int8"}})
    hub, sites = world.start(), []
    world.edit_model()
    # A mend of export() counts at once.
    world.returns(f'"loss": lambda output, batch: open("{world.notes}/loss", "w").close() '
                  "or output.square().mean()")
    for name in "ab":       # in their own folders, which lack both files
        sites.append(world.join(name, f"encryption.key={key}",
                                before=("env", "-C", str(world.site(name)))))
    world.ends(hub)
    assert [site.wait() for site in sites] == [0, 0], world.story()
    assert world.student()["shrink"]["sparsity"] == pytest.approx(0.5, abs=0.01)
    assert (world.notes / "loss").exists() and not world.notices("export_will_fail")
    assert not list(world.dir.rglob("*.safetensors"))


def test_one_slurm_job_of_two_nodes_makes_both_runs(workspace: Path, cluster: Any) -> None:
    world = Recovered(workspace, wishes(prune={"sparsity": 0.5}), sites=[
        {"name": "hpc", "via": "slurm", "nodes": 2, "ranks": 2, "time": "30m"}])
    submitted = cluster.command(harness.PROGRAM, "submit", world.spec, "--dir", world.dir, "--json")
    number = str(json.loads(submitted.stdout)["jobs"][0]["id"])
    harness.wait_for(lambda: cluster.job(number).get("JobState") in ("COMPLETED", "FAILED"),
                     world.patience_s, 0.5, story=lambda: harness.logs(world.dir))
    assert world.student()["shrink"]["sparsity"] == pytest.approx(0.5, abs=0.01)
    assert cluster.job(number)["JobState"] == "COMPLETED"


@pytest.mark.parametrize(("keys", "more", "words"), [
    ({"prune": {"sparsity": 0.5}}, '"train": None', "needs the training data"),
    ({"shrink": {"layers": 1}}, "", "no model of transformers"),
    ({"shrink": {"student": True}}, '"student": lambda: train.nn.Linear(3, 2)',
     "cannot be called like the teacher")])
def test_a_refusal_costs_no_training(workspace: Path, keys: dict[str, Any], more: str,
                                     words: str) -> None:
    world = Recovered(workspace, wishes(**keys))
    world.returns(more)
    assert world.start().wait() == 3 and not world.dir.exists()
    assert words in world.terminal() and "run.export" not in world.terminal()


TRAINER = """
import sys, transformers
sys.path.append({helpers!r})
import tiny_llama
words = transformers.AutoTokenizer.from_pretrained({base!r})
data = [{{**each, "labels": each["input_ids"]}} for each in tiny_llama.samples(words)]
def export():
    return {{"train": data, "eval": data}}
if __name__ == "__main__":
    model = transformers.AutoModelForCausalLM.from_pretrained({base!r})
    transformers.Trainer({wrap}(model), transformers.TrainingArguments(
        "out", max_steps=20, save_steps=10, per_device_train_batch_size=4, learning_rate=0.01,
        report_to=[], use_cpu=True, disable_tqdm=True),
        train_dataset=data, processing_class=words).train()
"""


@pytest.mark.parametrize("wrap", ["", "tiny_llama.with_adapters"])
def test_a_trainers_model_loses_a_layer(workspace: Path, wrap: str,
                                        monkeypatch: pytest.MonkeyPatch) -> None:
    words, base = tiny_llama.tokenizer(), workspace / "base"
    config = tiny_llama.new_model(words).config.to_dict()
    transformers.LlamaForCausalLM(transformers.LlamaConfig(
        **{**config, "num_hidden_layers": 3})).save_pretrained(base)
    words.save_pretrained(base)
    world = Recovered(workspace, wishes(
        shrink={"layers": 1}, recover={"steps": STEPS, "batch": 4}, to=["huggingface"]))
    (workspace / "work/train.py").write_text(TRAINER.format(
        helpers=str(Path(tiny_llama.__file__).parent), base=str(base), wrap=wrap))
    world.completed()
    assert world.student()["served"]["passed"] and not world.notices("export_will_fail")
    folder = world.second / "export/huggingface"
    assert transformers.AutoModelForCausalLM.from_pretrained(folder).config.num_hidden_layers == 2
    assert len(transformers.AutoTokenizer.from_pretrained(folder)) == len(words)

    # Without a model from export(), only the first save shows what can be removed.
    copy = max(world.dir.glob("ckpt/a/step-*"))
    for layers, said in (2, ""), (3, "one must stay"):
        monkeypatch.setenv("VIADUCT_SHRINK", json.dumps({"shrink": {"layers": layers}}))
        text = first_save.problem(str(copy), {})
        assert text is not None and said in text and bool(text) == bool(said)
