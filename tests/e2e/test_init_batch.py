"""`viaduct init --torch BATCH_SCRIPT` takes the #SBATCH lines and the program."""
import os
import re
import subprocess
from pathlib import Path

import harness
import pytest
import yaml
from test_init_hub import call

SCRIPTS = harness.ROOT / "tests/fixtures/batch"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Its python3 is none, which spares each test the search for the program's saves."""
    for name in "src/train.py", "main.py":
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("import torch.distributed\n")
    (tmp_path / "bin").mkdir()
    for name in "accelerate", "deepspeed", "uv", "python3":
        (tmp_path / "bin" / name).write_text("#!/bin/sh\nexit 1\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    return tmp_path


def init(folder: Path, text: str | bytes, more: str = "") -> tuple[dict, dict[int, str]]:
    """Returns the spec, and the notes by line."""
    (folder / "job.sh").write_bytes(text if isinstance(text, bytes) else text.encode())
    made = call(folder, f"init --torch job.sh {more}")
    assert made.returncode == 0, made.stderr
    notes: dict[int, str] = {}
    for line, note in re.findall(r"^  line (\d+): (.*)", made.stderr, re.M):
        notes[int(line)] = notes.get(int(line), "") + note
    assert ("Not taken over" in made.stderr) == bool(notes)
    assert "hf_abc" not in made.stderr
    return yaml.load((folder / "job.yaml").read_text(), yaml.BaseLoader), notes


@pytest.mark.parametrize(("end", "encoding"), [
    ("\n", "utf-8"), ("\r\n", "utf-8-sig"), ("\r\n", "utf-16")])
def test_a_script_as_people_save_it(folder: Path, end: str, encoding: str) -> None:
    text = (SCRIPTS / "torchrun.sbatch").read_text().replace("\n", end).encode(encoding)
    spec, notes = init(folder, text, "-- --title 'two words'")
    assert (spec["name"], spec["parallel"]) == ("big-run", "torchrun")
    assert spec["worker"] == {
        "program": "src/train.py", "env": {"NCCL_DEBUG": "WARN", "HF_HOME": "${HOME}/hf"},
        "args": ["--lr", "3e-4", "--note", "costs $$5", "--data", "${HOME}/data", "--tag",
                 "run-CHANGE_ME", "--title", "two words"]}
    assert spec["sites"] == [{
        "name": "onprem", "via": "slurm", "nodes": "4", "ranks": "16", "gpus": "4",
        "time": "2190m", "partition": "gpu,long", "account": "lab-17",
        "slurm": {"constraint": "a100|h100", "exclusive": "true", "mem": "0",
                  "cpus-per-task": "32"}}]
    wanted = {12: "--output", 13: "--cpu-freq", 15: "`module`", 16: "sbatch ignores",
              18: "HF_TOKEN", 20: "STARTED", 26: "`python`", 27: "`cat`", 31: "CHANGE_ME",
              34: "`python`"}
    assert notes.keys() == wanted.keys() and all(wanted[n] in notes[n] for n in wanted), notes
    assert "srun --cpu-bind" in notes[31]
    rendered = call(folder, "slurm render job.yaml").stdout
    assert "#SBATCH --time=1-12:30:00\n" in rendered and "#SBATCH --nodes=4\n" in rendered


def test_a_launcher_in_a_variable_keeps_its_other_options(folder: Path) -> None:
    spec, notes = init(folder, (SCRIPTS / "accelerate.sbatch").read_text())
    assert spec["worker"] == {"program": "accelerate", "args": [
        "launch", "--mixed_precision", "bf16", "src/train.py", "--launcher", "mine"]}
    assert spec["sites"][0]["ranks"] == "16" and not notes
    assert spec["sites"][0]["slurm"] == {"gpus-per-node": "h100:8", "cpus-per-task": "24"}


@pytest.mark.parametrize(("options", "command", "site"), [
    ("-N2 --ntasks-per-node=4 --gpus-per-task 1 -c 6", "srun python -u main.py",
     {"nodes": "2", "ranks": "8", "gpus": "4", "slurm": {"cpus-per-task": "24"}}),
    ("-n 8 --ntasks-per-node 4 -G 8 --cpus-per-gpu=3", "srun python main.py",
     {"nodes": "2", "ranks": "8", "gpus": "4", "slurm": {"cpus-per-task": "12"}}),
    ("-N 2 -n 2 -c 32 --gres gpu:4", "srun --ntasks-per-node 4 -c 8 python main.py",
     {"nodes": "2", "ranks": "8", "gpus": "4", "slurm": {"cpus-per-task": "32"}}),
    ("--gres=gpu:a100:2,tmp:9", "torchrun --standalone --nproc-per-node gpu main.py",
     {"ranks": "2", "slurm": {"gres": "gpu:a100:2,tmp:9", "cpus-per-task": "6"}}),
    ("--gres=gpu -t 2-0", "python main.py", {"ranks": "1", "gpus": "1", "time": "48h"}),
    ("-t 10:30 -t 04:00:00 -q a -q b", "time python3 -m torch.distributed.run --nproc_per_node 3 "
     "main.py >log 2>&1 &\nwait", {"ranks": "3", "time": "4h", "slurm": {"qos": "b"}}),
    ("-t 10:30 --gpus-per-node=2", "torchrun main.py", {"ranks": "1", "gpus": "2", "time": "11m"}),
    ("--time=UNLIMITED", "cd $SLURM_SUBMIT_DIR && exec python main.py", {"ranks": "1"})])
def test_counts(folder: Path, options: str, command: str, site: dict) -> None:
    spec, notes = init(folder, f"#!/bin/bash\n#SBATCH {options}\nset -eu\n{command}")
    assert spec["sites"] == [{"name": "onprem", "via": "slurm", "nodes": "1", **site}]
    assert spec["worker"] == {"program": "main.py", "args": []} and not notes


@pytest.mark.parametrize(("command", "words", "noted"), [
    ("deepspeed --num_gpus=2 --hostfile h main.py --a", ["deepspeed", "main.py", "--a"], ""),
    ("srun uv run torchrun --nproc_per_node=2 main.py", ["uv", "run", "torchrun", "main.py"], ""),
    ("module load python\npython -V\npython main.py --a=", ["main.py", "--a="], "`python`"),
    ("if x; then A=1; else A=2; fi\npython main.py $A", ["main.py", "CHANGE_ME"], "only the job"),
    ("for a in 1 2; do python main.py a*; done", ["main.py", "aCHANGE_ME"], "runs it once"),
    ("A='--x 1'\nA+=' --y'\npython main.py $A \"$A\" ''", ["main.py", "--x", "1", "--y",
                                                            "--x 1 --y", ""], ""),
    ("A=1\n. c.sh\nC=3\npython main.py $A ${B:-2} $C", ["main.py", "CHANGE_ME", "CHANGE_ME", "3"],
     "only the job"),
    ("A=1\n. v/bin/activate\npython main.py $A ${B:-2}", ["main.py", "1", "2"], "inherits"),
    ("#SBATCH --export=ALL,B=1\npython main.py ${B:-2}", ["main.py", "CHANGE_ME"], "only the job"),
    ("/opt/env/bin/python main.py", ["main.py"], "activate that environment"),
    ("srun -N1 python main.py", ["main.py"], "srun --nodes")])
def test_commands(folder: Path, command: str, words: list[str], noted: str) -> None:
    spec, notes = init(folder, f"#SBATCH -N 2 --gres=gpu:1\n{command}\n")
    assert [spec["worker"]["program"], *spec["worker"]["args"]] == words
    assert noted in "".join(notes.values()) and bool(noted) == bool(notes), notes


@pytest.mark.parametrize(("options", "noted"), [
    ("-N 2-4", "no range"), ("-n 8", "check `nodes`"), ("--array=1-4", "one run"),
    ("-t 1", "minimum"), ("--comment='a\"b'", "--comment"), ("hetjob", "heterogeneous"),
    ("--gpus-per-node=2\n", "one rank per GPU"), ("--x:{a}", "no known option")])
def test_an_option_that_the_spec_cannot_have(folder: Path, options: str, noted: str) -> None:
    assert noted in "".join(init(folder, f"#SBATCH {options}\npython main.py\n")[1].values())


def test_a_module_and_the_arguments_that_bash_passes(tmp_path: Path) -> None:
    (tmp_path / "pkg").mkdir()
    (tmp_path / "pkg/train.py").write_text("import torch.distributed\n")
    words = r"""a\ b "c\"d\e" 'f\g' "${X:-h i}" ${1}j k#l "$" ${2:-m} "$@" # n"""
    spec, _ = init(tmp_path, f"#SBATCH -N 1\ntorchrun -m pkg.train {words}", "-- o")
    passed = subprocess.run(["bash", "-c", f"printf '%s\\n' {words}", "bash", "o"], check=True,
                            capture_output=True, text=True).stdout.replace("$", "$$").splitlines()
    assert spec["worker"] == {"program": "python3", "args": ["-m", "pkg.train", *passed]}


@pytest.mark.parametrize(("text", "more", "code", "error"), [
    ("hostname", "", 2, "no command with srun"), ("python $(ls)/t.py", "", 2, "only the job knows"),
    ("cd src\npython train.py", "", 2, "run init in that folder"),
    ("python none.py", "", 4, "line 2 of the batch script"),
    ("python main.py", "--via join", 2, "one Slurm site"),
    ("python main.py" + " a" * 600, "", 2, "too many commands")], ids=range(6))
def test_a_refused_script_leaves_no_spec(folder: Path, text: str, more: str, code: int,
                                         error: str) -> None:
    (folder / "job.sh").write_text(f"#SBATCH -N 1\n{text}\n")
    made = call(folder, f"init --torch job.sh {more}")
    assert made.returncode == code and error in made.stderr, made.stderr
    assert not list(folder.rglob("*.yaml"))


def test_a_cloud_machine_gets_the_ranks_of_one_node(folder: Path) -> None:
    spec, _ = init(folder, "#SBATCH -N 2 --gres=gpu:4\nsrun torchrun --nproc-per-node 4 main.py",
                   "--cloud login.example.org:7443")
    assert [site["ranks"] for site in spec["sites"]] == ["8", "4"]
