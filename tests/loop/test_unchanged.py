"""`parallel: script` with programs that do not import Viaduct.

tests/long/test_unchanged_starts.py has real interpreters, the spare process and commands.
"""
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import harness
import own_runs
import pytest
from hf_runs import assert_close
from loop import forks

from viaduct.auto_adapt import sources
from viaduct.auto_adapt.sources import Use

TRAINER, LIGHTNING = (own_runs.HERE / f"unchanged_{name}.py" for name in ("trainer", "lightning"))
FORKED = {"VIADUCT_SPARE": "off", "TEST_SITECUSTOMIZE": "1"}
LATE = """
import sys, torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x): return {"loss": super().forward(x).square().mean()}
def build(steps):
    return transformers.Trainer(model, transformers.TrainingArguments(
        sys.argv[1], use_cpu=True, report_to=[], max_steps=steps, save_strategy="no"),
        train_dataset=[{"x": x} for x in torch.arange(64.0).view(32, 2)])
torch.manual_seed(1)
model = Model(2, 1)
warm_up, trainer = build(1), build(3)
warm_up.train()
assert type(trainer) is transformers.Trainer
import port
port.viaduct.adapt(trainer).train()
"""


@pytest.fixture(scope="module")
def socket(frameworks: None) -> Iterator[str]:
    with forks.server("transformers.trainer", "transformers.models.llama.modeling_llama",
                      "lightning.pytorch") as path:
        yield path


def spec_of(socket: str, folder: Path, script: Path, *words: object, **top: object) -> Path:
    return own_runs.write_spec(folder, forks.PRELOADED, socket, script, folder, *words, **top)


def result(folder: Path) -> object:
    return json.loads((folder / "result.json").read_text())


def printed_with_hook(folder: Path, *command: str) -> list[str]:
    return subprocess.check_output(command, text=True, cwd=folder, env={
        **os.environ, "VIADUCT_LOOP": "{}",
        "PYTHONPATH": f"{harness.ROOT}/python/viaduct/torchrun/entry/hook:{folder}"}).split()


def test_trainer(socket: str, workspace: Path) -> None:
    own_runs.torchrun(3, forks.PRELOADED, socket, TRAINER, workspace)
    folder = workspace / "sites"
    report = own_runs.completed(spec_of(socket, folder, TRAINER, 4, ranks=(2, 1),
                                        export={"to": ["huggingface"]}), **FORKED)
    assert_close(result(folder), result(workspace))
    assert (folder / "killed").exists() and (report["steps"], report["notices"]) == (12, [])
    assert report["export"]["served"]["format"] == "huggingface"
    assert json.loads((folder / "store.json").read_text()) == ["0100007F"]


def test_lightning(socket: str, workspace: Path) -> None:
    own_runs.torchrun(2, forks.PRELOADED, socket, LIGHTNING, workspace, "lightning.pytorch", "ddp",
                      "seeded")
    runs = {"seeded": ("lightning.pytorch", "object"), "whole": ("lightning.pytorch", "auto"),
            "killed": ("lightning.pytorch", "ddp_spawn")}
    for name, words in runs.items():
        spec = spec_of(socket, workspace / name, LIGHTNING, *words, name)
        assert own_runs.completed(spec, **FORKED)["notices"] == []
    assert_close(result(workspace / "seeded"), result(workspace))
    assert (workspace / "killed/killed").exists()
    assert result(workspace / "killed") == result(workspace / "whole") != result(workspace)


def test_a_size_of_one_site_is_named_from_the_first_line(socket: str, workspace: Path) -> None:
    script = own_runs.HERE / "unchanged_sizes.py"
    report = own_runs.completed(spec_of(socket, workspace, script), **FORKED)
    text = " ".join(notice["text"] for notice in report["notices"])
    assert "reduce (skipped with one rank) at" in text
    named = re.findall(r"\.py:(\d+)", text)
    assert sorted(map(int, named)) == [number for number, line in enumerate(
        script.read_text().splitlines(), 1) if line.endswith("# notice")]


@pytest.mark.parametrize(("words", "reason"), [
    (["fsdp"], "the strategy fsdp"), (["ddp", "twice"], "the program's second"),
    (["ddp", "double"], "double precision")])
def test_refusals_name_the_other_mode(socket: str, workspace: Path, words: list[str],
                                      reason: str) -> None:
    said = own_runs.failed(spec_of(socket, workspace, LIGHTNING, "lightning.pytorch", *words,
                                   ranks=(1, 1) if "double" in words else (1,)), **FORKED)
    assert reason in said and "`parallel: torchrun`" in said


def test_a_program_that_imports_viaduct_late_is_left_alone(socket: str, workspace: Path) -> None:
    (workspace / "late.py").write_text(LATE)
    (workspace / "port.py").write_text("import viaduct\n")
    spec = spec_of(socket, workspace, workspace / "late.py")
    assert own_runs.completed(spec, **FORKED)["steps"] == 3


@pytest.mark.parametrize(("source", "use"), [
    ("def main():\n    from viaduct.adapter import launch", Use.CALLS),
    ("importlib.import_module('viaduct')", Use.CALLS), ("from own import first", Use.CALLS),
    ("import subprocess\nsubprocess.run(['python3', 'own/second.py'])", Use.CALLS),
    ("import viaduct\nviaduct.rank()\nviaduct.adapt(trainer)", Use.CALLS),
    ("import viaduct\nviaduct.rank()\nimport own.second", Use.CALLS),
    ("import viaduct\nrate *= viaduct.world_size()", Use.ASKS),
    ("from viaduct import rank", Use.ASKS), ("print('see own/second.py')", Use.NONE),
    ("'''import viaduct'''\nimport viaducts, own, main", Use.NONE),
    ("import viaduct (", Use.NONE)])
def test_imports_are_followed(tmp_path: Path, source: str, use: Use) -> None:
    (tmp_path / "own").mkdir()
    (tmp_path / "own/first.py").write_text("from . import second")
    (tmp_path / "own/second.py").write_text("import os, viaduct as v")
    (tmp_path / "main.py").write_text(source)
    assert sources.use_of_viaduct([str(tmp_path / "main.py")]) == use


@pytest.mark.parametrize(("then", "switch"), [("true || python3 \"$PWD/port.py\";", "off"),
                                              ("true # port.py", "None")])
def test_a_shell_script_that_also_starts_a_port_is_left_alone(tmp_path: Path, then: str,
                                                              switch: str) -> None:
    (tmp_path / "first.py").write_text("import os\nprint(os.environ.get('VIADUCT_ADAPT'))")
    (tmp_path / "port.py").write_text("import viaduct")
    (tmp_path / "both.sh").write_text(f"'{sys.executable}' first.py\n{then}\n")
    assert printed_with_hook(tmp_path, "sh", "both.sh") == [switch]


def test_the_hook_runs_the_users_own_sitecustomize(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('own')\nMARK = 'kept'")
    assert printed_with_hook(tmp_path, sys.executable, "-c",
                             "import sitecustomize; print(sitecustomize.MARK)") == ["own", "kept"]


def test_the_hook_keeps_own_seeds_and_those_of_children(tmp_path: Path) -> None:
    """An empty module stands for the framework, whose import only sets the moment."""
    (tmp_path / "transformers.py").touch()
    draw = "import random, transformers; print(random.random(), flush=True)"

    def printed(code: str) -> list[str]:
        return printed_with_hook(tmp_path, sys.executable, "-c", code)

    first, child = printed(f"{draw}; import subprocess, sys; subprocess.run([sys.executable, "
                           f"'-c', {draw!r}]); "
                           "assert not {'viaduct', 'torch'} & {*sys.modules}")
    assert printed(f"import random; random.random(); {draw}") == [first] != [child]
    assert printed(f"import random; random.seed(5); {draw}") == printed(
        "import random; print(random.Random(5).random())")


def test_the_program_of_a_wheel_finds_the_hook(workspace: Path) -> None:
    package, script = workspace / "viaduct", workspace / "tells.py"
    shutil.copytree(harness.ROOT / "python/viaduct", package)
    (package / "bundle/bin").mkdir(parents=True)
    program = shutil.copy(harness.PROGRAM, package / "bundle/bin")
    script.write_text("import sys\nopen(sys.argv[1], 'w').write(sys.modules['_viaduct.auto_adapt']"
                      ".__file__)")
    spec = own_runs.write_spec(workspace, script, workspace / "told", ranks=(1,))
    subprocess.run([program, "run", spec, "--dir", workspace / "run"],
                   env=harness.environment(), check=False, timeout=own_runs.TIMEOUT_S)
    assert (package / "auto_adapt/__init__.py").samefile((workspace / "told").read_text())
