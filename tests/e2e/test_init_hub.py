"""`viaduct init` with a hub, a store and a key. The store is a remote of rclone on a folder."""
import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import venv
from collections.abc import Callable
from pathlib import Path

import harness
import pytest
from test_screen_words import private_words

SCRIPT = """import torch, viaduct
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = viaduct.join(model, state={"optimizer": optimizer})
for step in run.steps(3):
    model(torch.randn(8, 4)).square().mean().backward()
    run.average()
    optimizer.step()
run.leave()
"""


def call(folder: Path, line: str, **env: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run([harness.PROGRAM, *shlex.split(line)], cwd=folder, capture_output=True,
                          text=True, timeout=harness.TIMEOUT_S, env=harness.environment(**env))


def check_a_wrong_key_that_a_logout_would_delete(workspace: Path, join: str) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        key = Path(memory, "other.key")
        subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
        if os.getuid() == 0:        # a logout spares the files of root
            shutil.chown(key, "nobody")
        spared = Path("/var/lib/systemd/linger", key.owner()).exists()
        for path, warns in ((key, not spared), (shutil.copy(key, workspace), False)):
            said = call(workspace, f"{join} encryption.key={path}", XDG_SESSION_ID="1").stderr
            assert "does not have the key" in said and "upload" not in said
            assert ("a logout may delete the key" in said) == warns


@pytest.mark.usefixtures("forked")
def test_the_printed_commands_train_and_leave_an_encrypted_copy(
        workspace: Path, tools: Callable[[str], None], monkeypatch: pytest.MonkeyPatch) -> None:
    tools("store")
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    (workspace / "my code").mkdir()
    (workspace / "my code/train.py").write_text(SCRIPT)
    store, (port,) = f"rclone://disk/{workspace}/store", harness.free_ports(1)
    made = call(workspace, f"init --torch 'my code/train.py' --hub 127.0.0.1:{port} "
                           f"--store {store} --key run.key")
    assert made.returncode == 0 and (workspace / "run.key").stat().st_mode & 0o777 == 0o600
    printed = made.stderr.replace("\\\n", "").replace("/run/viaduct-keys", str(workspace))
    doctor, run, *joins = re.findall(r"^  viaduct (.*)", printed, re.M)
    tokens = [workspace / path for path in re.findall(r"^Copy (\S+\.token)", printed, re.M)]
    venv.create(workspace / "bare", symlinks=True)      # the hub needs no PyTorch, as doctor says
    at_hub = f"{workspace}/bare/bin:{os.environ['PATH']}"
    assert len(joins) == len(tokens) == 2 and call(workspace, doctor, PATH=at_hub).returncode == 0

    def start(line: str, **env: str) -> "subprocess.Popen[bytes]":
        return subprocess.Popen([harness.PROGRAM, *shlex.split(line)], cwd=workspace,
                                env=harness.environment(**env))

    # Otherwise the first site could finish these three steps alone.
    processes = [start(f"{run} sync.between.wait=forever", PATH=at_hub)]
    try:
        for token, join in zip(tokens, joins):
            harness.wait_for(token.exists)
            if token == tokens[0]:
                assert "is a hub" in call(workspace, "ckpt ls runs/train").stderr
            shutil.copy(token, workspace)
            if token == tokens[0]:
                check_a_wrong_key_that_a_logout_would_delete(workspace, join)
            processes.append(start(join))
        assert [process.wait(harness.TIMEOUT_S) for process in processes] == [0, 0, 0]
    finally:
        for process in processes:
            process.kill()
    copies = json.loads(call(workspace, f"ckpt ls {store} --json").stdout)
    assert max(copy["step"] for copy in copies) == 3
    convert = f"ckpt convert {store} model.safetensors"
    assert call(workspace, convert).returncode == 5
    assert call(workspace, convert, VIADUCT_KEY="run.key").returncode == 0
    assert list((workspace / "runs/train/export").rglob("model.safetensors*.age"))
    for line in ("top runs/train --once", "status runs/train", "ckpt ls train-cloud",
                 "ckpt show runs/train/ckpt/hub/step-00000003"):
        screen = call(workspace, line).stdout
        assert screen and not private_words(screen) and not re.search(r"\blanes?\b", screen)
    assert "saved at 2 of 2 sites" in (workspace / "runs/train/events.jsonl").read_text()
    check_that_the_hub_reports_a_lost_store(workspace, store)


def check_that_the_hub_reports_a_lost_store(workspace: Path, store: str) -> None:
    run = workspace / "runs/train"

    def shows(text: str) -> bool:
        return bool(harness.wait_for(lambda: text in call(run, "status .").stdout, every=0.2))

    for name in ("state/uploads-end", "state/store-0"):
        (run / name).unlink()
    uploader = subprocess.Popen([harness.PROGRAM, "uploader", "--run", run, "--store", store],
                                env=harness.environment())
    try:
        assert shows("step 3 verified\n")
        (run / "ckpt").rename(workspace / "ckpt")
        (workspace / "store").rename(workspace / "away")
        assert shows("no verified copy; the copies that the store had are missing")
        (workspace / "away").rename(workspace / "store")
        assert shows("step 3 verified\n")       # a missing ckpt/ is no error of the store
    finally:
        uploader.kill()
        uploader.wait()


def test_an_existing_key_stays_and_a_named_hub_listens_everywhere(tmp_path: Path) -> None:
    assert call(tmp_path, "init --key run.key").returncode == 0
    key = (tmp_path / "run.key").read_bytes()
    made = call(tmp_path, "init --torch --hub hub.example.org:7443 --sites 7 --gpus 8 "
                          "--key run.key")
    spec = (tmp_path / "train.yaml").read_text()
    assert made.returncode == 0 and (tmp_path / "run.key").read_bytes() == key
    assert 'door: "0.0.0.0:7443", door_address: "hub.example.org:7443"' in spec
    assert spec.count("via: join, ranks: 8, gpus: 8") == 7
    assert re.search(r"(?m)^sync: .*mode: local, .*outer: auto, quorum: 4", spec)


@pytest.mark.parametrize(("line", "code", "error"), [
    ("--hub localhost:7443 --key new", 2, "add --torch"),
    ("--torch --hub localhost --key new", 2, "HOST:PORT"),
    ("--torch --hub localhost:0", 2, "HOST:PORT"),
    ("--torch --hub 0.0.0.0:7443", 2, "HOST:PORT"),
    ("--torch --hub localhost:7443 --sites 8", 2, "from 1 to 7"),
    ("--torch --hub localhost:7443 --via slurm", 2, "slurm render"),
    ("--torch --store bucket --key new", 2, "--store"),
    ("--torch --key AGE-SECRET-KEY-1", 2, "not the key itself"),
    ("--torch --key notes", 5, "notes"),
    ("--torch --key absent/new", 1, "cannot create the key"),
    ("--out notes --key new", 6, "exists"),
])
def test_a_refused_command_leaves_nothing(tmp_path: Path, line: str, code: int, error: str) -> None:
    (tmp_path / "notes").write_text("mine\n")
    result = call(tmp_path, f"init {line}")
    assert result.returncode == code and error in result.stderr, result.stderr
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("notes", "mine\n")]


def test_an_unchanged_program_gets_valid_local_steps_as_a_comment(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import torch\ntorch.distributed.init_process_group()\n")
    assert call(tmp_path, "init --torch train.py --sites 2").returncode == 0
    spec = (tmp_path / "train.yaml").read_text()
    assert "\nparallel: torchrun" in spec
    assert re.search(r"(?m)^# sync: .*overlap: 15, codec: int4, outer: auto}}$", spec)
    (tmp_path / "train.yaml").write_text(spec.replace("# sync:", "sync:"))
    assert call(tmp_path, "validate train.yaml").returncode == 0
