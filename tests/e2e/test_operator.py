"""What a person at a joined site is told, and files as people save them. Paths have spaces."""
import json
import os
import re
import shlex
import signal
import subprocess
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import harness
import pytest

SAVED: dict[str, Callable[[str], bytes]] = {
    "no final newline": lambda text: text.rstrip().encode(),
    "terminal": lambda text: ("\n" + text).replace("\n", "  \n    ").encode(),
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "big endian": lambda text: ("\ufeff" + text).encode("utf-16-be"),
}
PASTED: dict[str, Callable[[str], bytes]] = {
    "echo without quotes": lambda text: " ".join(text.split()).encode(),
    "json": lambda text: json.dumps({"token": text}).encode(),
    "chat": lambda text: f"Here:\n```\n{text}```".replace(" ", "\u00a0").encode(),
    "narrow window": lambda text: "\n".join(
        textwrap.fill(line, 50) for line in text.splitlines()).encode(),
}


class Desk:
    """A hub and its sites. Their script takes no step."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.started: dict[str, subprocess.Popen[bytes]] = {}

    def call(self, line: str, code: int = 0) -> str:
        done = subprocess.run([harness.PROGRAM, *shlex.split(line)], cwd=self.folder, text=True,
                              capture_output=True, env=harness.environment(),
                              timeout=harness.TIMEOUT_S)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    def start(self, name: str, line: str, until: str) -> str:
        with (self.folder / f"{name}.log").open("w") as log:
            self.started[name] = subprocess.Popen(
                [harness.PROGRAM, *shlex.split(line)], cwd=self.folder, stdout=log, stderr=log,
                env=harness.environment(VIADUCT_SPARE="off", RCLONE_CONFIG=os.devnull,
                                        RCLONE_CONFIG_DISK_TYPE="local"))
        return self.shows(name, until)

    def shows(self, name: str, text: str) -> str:
        log = self.folder / f"{name}.log"
        harness.wait_for(lambda: text in log.read_text(), every=0.05, story=log.read_text)
        return log.read_text()

    def start_hub(self, words: str = "") -> str:
        (self.folder / "train.py").write_text("import time\ntime.sleep(600)\nloss.backward()\n")
        self.call(f"init --torch train.py --hub 127.0.0.1:{harness.free_ports(1)[0]} {words}")
        said = self.start("hub", "run train.yaml --dir 'the hub' export=null", "as site cloud")
        harness.wait_for((self.folder / "the hub/state/coordinator.addr").exists)
        return said

    def state(self, site: str) -> str:
        fields = json.loads(self.call(f"status '{site}' --json"))
        assert {"phase", "step", "error", "samples", "resume"} <= set(fields)    # in every state
        status = fields["status"]
        assert json.loads(self.call(f"top '{site}' --json --once"))["status"] == status
        return str(status)

    def end(self, name: str) -> int:
        return self.started[name].wait(harness.TIMEOUT_S)


@pytest.fixture
def desk(workspace: Path) -> Iterator[Desk]:
    made = Desk(workspace)
    yield made
    for process in made.started.values():
        process.terminate()
    for name in made.started:
        made.end(name)


def offered(text: str, verb: str) -> str:
    return str(re.findall(rf"viaduct ({verb} .*)", text)[-1])


def test_a_joined_site_tells_each_state_and_its_commands_work(desk: Desk) -> None:
    assert "OLD_DIR" not in offered(desk.start_hub(), "join")
    address = re.findall(r"leads to (\S+)\n", desk.shows("hub", "leads to"))[0]
    assert "add --token FILE" in desk.call("join --dir 'site a'", 2)
    for name, site in (("a", "onprem"), ("b", "cloud")):
        desk.start(name, f"join --token 'the hub/state/tokens/{site}.token' --dir 'site {name}'",
                   "  step 0")
    assert desk.state("site a") == "running" and "cloud" in desk.call("top 'site a' --once")
    assert "use this command in the run directory" in desk.call("report 'site a'", 4)
    assert "is a hub" in desk.call("ckpt verify 'the hub'", 4)
    assert "--dir OLD_DIR" in desk.call("token 'the hub' --site cloud")

    desk.call("drain 'the hub' --site cloud")
    assert desk.end("b") == 0 and desk.state("site b") == "stopped"
    assert "is not running (stopped)" in desk.call("stop 'site b'", 6)
    desk.start("b", f"run train.yaml export=null --site cloud --coordinator {address} "
                    "--dir 'site b'", "  step 0")
    desk.call("stop 'site b'")
    assert desk.end("b") == 0
    desk.start("b", offered(desk.call("status 'site b'"), "join"), "  step 0")
    assert "has not answered" not in desk.shows("a", "has joined")

    pids = {desk.started["hub"].pid, *dict(harness.processes(desk.folder / "the hub"))}
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)
    takeover = offered(desk.shows("a", "THIS_HOST:PORT"), "takeover")
    assert desk.state("site a") == "unreachable" and "takeover" in desk.call("status 'site a'")
    assert "is not running (interrupted)" in desk.call("drain 'the hub' --site cloud", 6)
    door = f"127.0.0.1:{harness.free_ports(1)[0]}"
    said = desk.start("new", takeover.replace("THIS_HOST:PORT", door), "OLD_DIR:")
    assert "to join as site onprem" not in said
    desk.shows("a", "the coordinator answers again")
    desk.call(offered(said, "join").replace("OLD_DIR", "'site b'")
              .replace("FILE", "'site a/hub/state/tokens/cloud.token'"))
    harness.wait_for(lambda: "step 0" in desk.call("status 'site b'"), every=0.2)

    assert "may still have" not in desk.call("revoke 'site a/hub' --site cloud")
    assert desk.end("b") == 5 and "refused this site" in desk.call("status 'site b'")
    stop = offered(desk.call("stop 'site a'"), "stop")
    assert desk.end("a") == 0
    desk.start("a", "join --token deleted.token --dir 'site a'", "  step 0")
    desk.call(stop)
    assert desk.end("a") == 0 and "the run was stopped" in desk.call("status 'site a'")
    desk.end("new")
    desk.start("a", "join --dir 'site a'", "no coordinator answers")    # before the resume
    assert desk.state("site a") == "running" and "takeover" not in desk.call("status 'site a'")


def test_tokens_work_as_they_arrive_and_a_revocation_names_what_stays(
        desk: Desk, tools: Callable[[str], None]) -> None:
    tools("store")
    desk.start_hub(f"--store rclone://disk/{desk.folder}/store")
    for name, save in {**SAVED, **PASTED}.items():
        token = desk.call("grant 'the hub' --user me --role viewer").splitlines()[0]
        (desk.folder / "token").write_bytes(save((desk.folder / token).read_text()))
        status = offered(desk.call(f"login --token token --dir '{name}'"), "status")
        assert "step 0" in desk.call(status)
    assert "belongs to a login" in desk.call("top chat --once", 2)
    assert "belongs to a login" in desk.call("ckpt ls chat", 5)
    assert "credentials" not in desk.call("revoke 'the hub' --user me")
    assert "credentials for the stores" in desk.call("revoke 'the hub' --site cloud")


def test_a_key_and_a_spec_mean_the_same_however_they_were_saved(desk: Desk) -> None:
    key = desk.folder / "run.key"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    spec = harness.tiny_spec(desk.folder, images=64, evaluate=64, export=None)
    texts = {path: path.read_text() for path in (key, Path(spec))}
    records = set()
    for name, save in SAVED.items():
        for path, text in texts.items():
            path.write_bytes(save(text))
        desk.call(f"run '{spec}' --dir '{name}' encryption.key=run.key")
        records.add((desk.folder / name / "state/encryption").read_text())
        desk.call("ckpt convert 'no final newline' " + shlex.quote(f"{name}.safetensors"))
    assert len(records) == 1


def test_scripts_and_their_names_from_windows(desk: Desk) -> None:
    script = desk.folder / "train.py"
    script.write_bytes(SAVED["notepad"]("from transformers import Trainer\nTrainer()\n"))
    assert "builds a trainer of transformers" in desk.call("init --torch train.py")
    script = desk.folder / "\u00e4 \u20ac \U00020000.sh"
    script.write_text("#!/bin/sh\n", encoding="utf-8-sig")
    script.chmod(0o700)
    spec = desk.folder / "train.yaml"
    spec.write_text(spec.read_text().replace("train.py", script.name), encoding="utf-16")
    fix = re.findall(r"sed -i .*'", desk.call("validate train.yaml export=null", 2))[0]
    subprocess.run(["sh", "-c", fix], check=True)
    desk.call("validate train.yaml export=null")
