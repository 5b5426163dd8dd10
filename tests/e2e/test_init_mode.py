"""`viaduct init --torch PROGRAM` chooses `parallel`, and says why."""
import os
from pathlib import Path

import pytest
from test_init_hub import call

DDP = "import torch.distributed as dist\nparser.add_argument('--resume-from')\n"


@pytest.mark.parametrize(("source", "mode", "why"), [
    (DDP + "# import viaduct", "torchrun", "it has the option --resume-from"),
    (DDP + "from own import (\n    loop)", "script", "it imports Viaduct"),
    (DDP + "from os.path import join", "torchrun", "`torch.distributed`"),
    (DDP + "import transformers\nclass Trainer:\n    pass\nTrainer()", "torchrun", "unchanged"),
    ("from trl import SFTTrainer\nSFTTrainer(model)", "script", "a trainer of trl"),
    ("from trl import GRPOTrainer\nGRPOTrainer(model)", "torchrun", "`GRPO`"),
    ("import os, lightning as L\nL.Trainer()", "script", "a trainer of lightning"),
    ("import transformers, accelerate\nclass BaseTrainer(ABC):\n    a = accelerate.Accelerator()",
     "torchrun", "`Accelerator`"),
    ("import transformers as t\nclass MyTrainer:\n    a = t.Trainer(m, t.TrainingArguments())",
     "script", "a trainer of transformers"),
    ("from trl import SFTTrainer\nSFTTrainer(model)\ntorch.distributed.all_gather(a, b)",
     "torchrun", "`distributed.all_gather`"),
    (DDP + "import viaduct\nfully_shard(m, mesh=viaduct.mesh())", "torchrun", "unchanged"),
    (DDP + "import viaduct\nviaduct.rank()\nviaduct.adapt(t)", "script", "it imports Viaduct"),
    ("import lightning as L\nL.Fabric()", "torchrun", "`Fabric`"),
    ("import toolkit\ntoolkit.fit()", "torchrun", "leave the training to a library"),
    ("import torch\nloss.backward()\nfrom\nimport", "script", "must call viaduct.join")])
def test_scripts(tmp_path: Path, source: str, mode: str, why: str) -> None:
    (tmp_path / "train.py").write_text(source)
    (tmp_path / "own.py").write_text("import train, viaduct\n")
    said = call(tmp_path, "init --torch train.py --sites 2").stderr
    assert why in said and f"\nparallel: {mode} " in (tmp_path / "train.yaml").read_text(), said
    assert "viaduct rehearse" in said and (mode == "script") != ("checkpoint.folder" in said)
    assert call(tmp_path, "validate train.yaml").returncode == 0


@pytest.mark.parametrize("options", ["", "--hub 127.0.0.1:7443 --store rclone://disk/store"])
def test_a_command(tmp_path: Path, options: str) -> None:
    command, spec = tmp_path / "bin/tune-cli", tmp_path / "tune-cli.yaml"
    command.parent.mkdir()
    command.write_text("#!/usr/bin/env python3\nfrom tune import main\nmain()\n")
    command.chmod(0o755)
    path = f"{command.parent}:{os.environ['PATH']}"
    said = call(tmp_path, f"init --torch tune-cli {options}", PATH=path).stderr
    assert "`parallel: torchrun` for the program, because it is a command" in said
    spec.write_text(spec.read_text().replace("# resume_args", "resume_args")
                    .replace("# checkpoint", "checkpoint"))
    done = call(tmp_path, "validate tune-cli.yaml", PATH=path)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("source", "mode"), [(DDP, "torchrun"), ("import viaduct", "script")])
def test_a_module(tmp_path: Path, source: str, mode: str) -> None:
    (tmp_path / "tune").mkdir()
    (tmp_path / "tune/train.py").write_text("from tune import loop")
    (tmp_path / "tune/loop.py").write_text(source)
    assert call(tmp_path, "init --torch tune.train").returncode == 0
    spec = (tmp_path / "tune-train.yaml").read_text()
    assert "args: [-m, tune.train]" in spec and f"\nparallel: {mode} " in spec
    assert call(tmp_path, "validate tune-train.yaml").returncode == 0


def test_the_name_of_another_command_is_a_new_folder(tmp_path: Path) -> None:
    assert call(tmp_path, "init --torch test").returncode == 0
    assert (tmp_path / "test/train.py").exists()


@pytest.mark.parametrize(("name", "file"), [("tune.main", "main.py"), ("tune", "__main__.py")])
def test_an_installed_module_is_read_but_not_run(tmp_path: Path, name: str, file: str) -> None:
    package = tmp_path / "site/tune"
    package.mkdir(parents=True)
    for path in package / "__init__.py", package / file, tmp_path / "glob.py":
        path.write_text("open('ran', 'w')\n" + DDP)
    done = call(tmp_path, f"init --torch {name} -- --lr 1", PYTHONPATH=str(package.parent))
    assert f"args: [-m, {name}, --lr, 1]" in next(tmp_path.glob("*.yaml")).read_text(), done.stderr
    assert not (tmp_path / "ran").exists() and not (tmp_path / name).exists()


@pytest.mark.parametrize(("words", "code"), [
    ("absent.main", 4), ("tools/train.sh", 4), ("llamafactory-cli", 4), ("tune -- --lr 1", 4),
    ("", 4), ("notes", 2), ("main.py fit", 2)])
def test_no_example_stands_in_for_a_program(tmp_path: Path, words: str, code: int) -> None:
    files = {tmp_path / "main.py", tmp_path / "notes"}
    for file in files:
        file.touch()
    assert call(tmp_path, f"init --torch {words}", PATH="/nonexistent").returncode == code
    assert set(tmp_path.iterdir()) == files
