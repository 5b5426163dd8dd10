"""The specs of `viaduct init` for a second machine."""
import re
import shlex
import subprocess
from pathlib import Path

import harness
import pytest
import yaml
from test_init_hub import call

PROGRAM = 'import torch.distributed as dist\ndist.init_process_group("gloo")\ndist.barrier()\n'


def ports_of(run: Path) -> list[int]:
    told = subprocess.run(["ss", "-Hltnp"], capture_output=True, text=True, check=True).stdout
    pids = [pid for pid, _ in harness.processes(run)]
    return [int(line.split()[3].rpartition(":")[2]) for line in told.splitlines()
            if any(f"pid={pid}," in line for pid in pids)]


@pytest.mark.usefixtures("forked")
def test_a_site_joins_through_one_port_with_the_printed_command(workspace: Path) -> None:
    (workspace / "p.py").write_text(PROGRAM)
    (workspace / "edge").mkdir()
    made = call(workspace, "init --torch p.py --via join -- --size 1")
    assert ":7443. Check that name, and open that one port" in made.stderr
    assert "worker.args" not in made.stderr     # they are given
    spec, output, (port,) = workspace / "p.yaml", workspace / "output", harness.free_ports(1)
    text = re.sub(r'"[^"]*:7443"', f'"127.0.0.1:{port}"', spec.read_text())
    spec.write_text(re.sub(r"ranks: \d+", "ranks: 1", text) + "export: null\n")
    with output.open("w") as file, subprocess.Popen(
            [harness.PROGRAM, "run", spec, "--dir", "r"], cwd=workspace, stdout=file, stderr=file,
            env=harness.environment()) as run:
        try:
            harness.wait_for(lambda: re.search("home .* ps 1/1", output.read_text()),
                             running=[run], story=output.read_text)
            assert ports_of(workspace / "r") == [port]
            join = re.search("run on its machine: viaduct (.*)", output.read_text())[1]
            assert join == "join --token FILE"
            token = shlex.quote(str(workspace / "r/state/tokens/edge.token"))
            joined = call(workspace / "edge", join.replace("FILE", token))
            assert joined.returncode == 0, joined.stderr
            assert run.wait(harness.TIMEOUT_S) == 0, output.read_text()
        finally:
            run.terminate()


@pytest.mark.parametrize(("words", "first", "verb"), [
    ("p.py --via ssh --gpus 8", {"name": "lab", "via": "local"}, "run"),
    ("p.py --sites 2 --gpus 8", {"name": "lab", "via": "local"}, "run"),
    ("p.py --via slurm --gpus 8", {"name": "onprem", "via": "slurm"}, "submit"),
    ("p.sbatch", {"via": "slurm", "nodes": 2, "ranks": 16}, "submit")])
def test_an_ssh_host_needs_no_port(tmp_path: Path, words: str, first: dict, verb: str) -> None:
    # Without a host, init chooses `parallel: script` for this trainer.
    (tmp_path / "p.py").write_text("from trl import SFTTrainer\nSFTTrainer(model)\n")
    (tmp_path / "p.sbatch").write_text(
        "#SBATCH -N2 --gres=gpu:8\nsrun torchrun --nproc-per-node=8 p.py")
    made = call(tmp_path, f"init --torch {words} --host me@127.0.0.1")
    assert made.returncode == 0 and f"viaduct {verb} p.yaml" in made.stderr, made.stderr
    assert not re.search(r"token|relay|\bport\b", made.stderr), made.stderr
    text = (tmp_path / "p.yaml").read_text()
    home, cloud = yaml.safe_load(text)["sites"]
    assert first.items() <= home.items() and not re.search("door|coordinator", text)
    assert {"via": "ssh", "host": "me@127.0.0.1", "ranks": 8}.items() <= cloud.items()


@pytest.mark.parametrize(("words", "error"), [
    ("--via ssh", "--host"), ("--via join --host 127.0.0.1", "--via ssh"),
    ("--host 127.0.0.1 --sites 3", "without --sites"),
    ("--host 127.0.0.1 --hub 127.0.0.1:7443", "--host"), ("--host='a b'", "host")])
def test_a_refused_host_leaves_no_spec(tmp_path: Path, words: str, error: str) -> None:
    (tmp_path / "p.py").write_text(PROGRAM)
    made = call(tmp_path, f"init --torch p.py {words}")
    assert made.returncode == 2 and error in made.stderr, made.stderr
    assert not (tmp_path / "p.yaml").exists()
