"""The files and processes of one run of a situation."""
import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import harness
import renaming
from loop import forks
from situations import CHECKPOINT_STEPS, EPOCH_STEPS, PHASES, ROUND_STEPS

SCRIPTS = Path(__file__).resolve().with_name("scripts")
RATE, LIMIT = 0.125, 0.03125    # the peak of each schedule; of the clamped bias
PATIENCE_S = float(os.environ.get("TEST_PATIENCE_S", harness.TIMEOUT_S))
MACHINE = "TEST_MIXED_MACHINE"
# Each site has a working folder of its own. A parent would start a script without the fork.
PYTHON = """#!/bin/sh
cd {work}/"$VIADUCT_SITE" || exit
case "$1" in *.py) exec {python} -I -S {preloaded} {socket} "$@" ;; esac
case "$2 $3" in "viaduct.torchrun "*.py) shift 2
    exec {python} -m viaduct.torchrun python3 "$@" ;; esac
exec {python} "$@"
"""
VARIABLES = {
    "VIADUCT_SPARE": "off", "TEST_SITECUSTOMIZE": "1", "TEST_PASS_SIGNALS": "1",
    "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1", "AWS_EC2_METADATA_DISABLED": "true",
    "RCLONE_CONFIG": os.devnull, "RCLONE_CONFIG_DISK_TYPE": "local"}
GATES = ",".join(f"version-{phase}:gate" for phase in PHASES if phase != "trial")
RESUME_ARGS = {"trainer": "out/checkpoint-*", "lightning": "out/last.ckpt"}


class Broken(Exception):
    """Its arguments are the name of an invariant, and what was found."""


class Doubted(Exception):
    """The run has stopped in good order, because it could not prove a save or a list."""


def script_of(it):
    plain = it.framework == "own" and not it.ported
    return SCRIPTS / f"{'plain' if plain else it.framework}_loop.py"


def between(it):
    local = {"mode": "local", "every": ROUND_STEPS, "growth": 0}
    return {**{"sync": {}, "local": local, "overlap": {**local, "overlap": 1}}[it.mode],
            "codec": it.codec, "wait": "1h" if it.shrinks else "forever",
            **({"quorum": it.quorum} if it.quorum else {}),
            **({"density": 0.25} if it.codec == "top-k" else {})}


class Stage:
    """A machine is a name for one command and all that it starts."""

    def __init__(self, folder, program, socket):
        self.folder, self.program = folder, program
        self._memory = tempfile.TemporaryDirectory(prefix="viaduct-test-", dir="/dev/shm")
        self._started, self._log = [], []
        for name in "bin", "work/a", "work/b", "work/c", "work/hub":
            (folder / name).mkdir(parents=True)
        (folder / "log.jsonl").touch()
        self._read_bytes, self._failpoints, self._has_inputs = 0, {}, False
        paths = {"work": folder / "work", "python": sys.executable, "socket": socket,
                 "preloaded": forks.PRELOADED}
        self.python = folder / "bin/python3"
        self.python.write_text(PYTHON.format_map(
            {name: shlex.quote(str(path)) for name, path in paths.items()}))
        self.python.chmod(0o755)

    def close(self):
        self.cut_power("")
        for process in self._started:
            process.wait()
        self._memory.cleanup()

    def write_settings(self, it, samples, width=4, epoch_steps=EPOCH_STEPS):
        """What the script reads."""
        for site in ("", *it.sites) if it.mistake != "none" and not self._has_inputs else ():
            self.write_inputs(site)
        self._has_inputs = it.mistake != "none"
        path = self.folder / "drawn.json"
        path.write_text(json.dumps({
            **vars(it), "folder": str(self.folder), "samples": samples, "batches": it.batches,
            "steps": it.epochs * epoch_steps, "rate": RATE, "limit": LIMIT, "width": width}))
        return path

    def write_inputs(self, site, data=1, code=1):
        """What a script with a mistake reads in a site's working folder. Each scales the rows."""
        for name, text in {"corpora/toy/scale.txt": f"{data}\n",
                           "prepare.py": f"SCALE = {code}\n"}.items():
            path = self.folder / "work" / site / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if not path.exists() or path.read_text() != text:
                path.write_text(text)

    def write_edition(self, number, fails_at=""):
        """The user's edit."""
        draft = self.folder / "edition.draft"
        draft.write_text(f"NUMBER, FAILS_AT = {number}, {fails_at!r}\n")
        draft.replace(self.folder / "scripts/edition.py")

    def write_spec(self, it):
        sites = [{"name": name, "ranks": ranks, "gpus": 0,
                  "via": "join" if name in it.joining else "local"}
                 for name, ranks in zip(it.sites, it.ranks)]
        for site in sites:
            if it.token == "reusable" and site["name"] in it.joining:
                site["token"] = it.token
        sites[:0] = [{"name": "hub", "ranks": 0}] if it.layout == "hub" else []
        # A loaded machine is no event. But a replacement waits for this long.
        coordinator = {"silence_seconds": 20 if it.has("replace", "killed") else 120}
        if it.joining:
            sites[0]["door"], coordinator["door"] = new_address(), sites[0]["name"]
        words = [str(script_of(it)), str(self.folder / "drawn.json")]
        if it.ported:
            worker = {"program": words[0], "args": words[1:]}
            checkpoint = {"every": CHECKPOINT_STEPS, "ram_every": it.seal_every}
        else:
            renamed = renaming.write(SCRIPTS, self.folder / "scripts", self.folder.name)
            words[0] = str(renamed / script_of(it).name)
            worker = {"program": "python3", "args": words,
                      "resume_args": [RESUME_ARGS.get(it.framework, "resume")]}
            checkpoint = {"folder": "out", **({"marker": "done-*"} if it.saver == "marker" else {})}
        if it.applies:
            worker.update(program=words[0], args=words[1:])
            self._failpoints = {"VIADUCT_FAILPOINT": GATES}
        if it.store:
            checkpoint["to"] = [f"rclone://disk/{self.folder}/store"]
        path = self.folder / "spec.yaml"
        path.write_text(json.dumps({
            "viaduct": "v1", "name": "mixed", "parallel": it.parallel, "worker": worker,
            "sites": sites, "coordinator": coordinator, "sync": {"between": between(it)},
            **({"train": {"on_spike": it.on_spike}} if it.on_spike != "continue" else {}),
            **({"export": None} if it.mistake == "none" else {}),
            "checkpoint": {**checkpoint, "keep": 10}}))
        return path

    def _environment(self, machine):
        path = [self.python.parent, harness.ROOT / "build/tools/bin", os.environ["PATH"]]
        found = harness.environment(
            **VARIABLES, **{MACHINE: f"{self.folder}/{machine}"}, VIADUCT_SHM_DIR=self._memory.name,
            PATH=os.pathsep.join(map(str, path))) | self._failpoints
        found.pop("PYTHONPATH", None)       # the program brings the package of its own tree
        return found

    def start(self, machine, *words, program=None):
        with (self.folder / f"{machine}.out").open("a") as output:
            print("$", *words, file=output, flush=True)
            self._started.append(subprocess.Popen(
                [program or self.program, *map(str, words)], stdin=subprocess.DEVNULL,
                stdout=output, stderr=output, cwd=self.folder / "work",
                env=self._environment(machine), start_new_session=True))
        return self._started[-1]

    def ask(self, *words):
        return subprocess.run([self.program, *map(str, words)], capture_output=True, text=True,
                              env=self._environment("user"), timeout=PATIENCE_S, check=False)

    def processes(self, machine):
        """(pid, words) of one machine, or of all for ""."""
        mark = os.fsencode(f"{MACHINE}={self.folder}/{machine}") + b"\0" * bool(machine)
        for pid, words in harness.command_lines():
            with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as variables:
                if mark in variables.read():
                    yield pid, list(map(os.fsdecode, words))

    def cut_power(self, machine):
        while pids := [pid for pid, _ in self.processes(machine)]:
            for number in signal.SIGSTOP, signal.SIGKILL:
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)
            harness.wait_for(lambda: all(map(harness.has_exited, pids)))

    def wipe(self, site):
        """What its machine has outside the site's folder."""
        shutil.rmtree(self.folder / "work" / site)
        (self.folder / "work" / site).mkdir()
        if self._has_inputs:
            self.write_inputs(site)
        for path in Path(self._memory.name).glob(f"viaduct-*-{site}-*"):
            path.unlink()

    def log(self):
        """The script's own."""
        with open(self.folder / "log.jsonl", "rb") as file:
            file.seek(self._read_bytes)
            lines = file.read().split(b"\n")[:-1]
        self._read_bytes += sum(len(line) + 1 for line in lines)
        self._log += map(json.loads, lines)
        return self._log

    def note(self, **facts):
        with open(self.folder / "log.jsonl", "a") as file:
            file.write(json.dumps(facts) + "\n")

    def expect(self, what, condition, running=(), every_s=0.04):
        """Names the promise that a failed wait breaks. running: commands that must not end."""
        try:
            return harness.wait_for(condition, PATIENCE_S, every_s, running=running)
        except harness.WaitFailed as failure:
            if ended := failure.ended:
                raise Broken("completes", f"`{ended.args[1]}` ended with {ended.returncode} "
                             f"before {what}: {self.errors()}") from None
            raise Broken("never_hangs", f"waited in vain until {what}: {self.errors()}") from None

    def code_of(self, process):
        self.expect(f"`{process.args[1]}` ends", lambda: process.poll() is not None)
        return process.returncode

    def ends(self, *processes):
        """With code 0, and the first that fails is reported."""
        self.expect(f"`{processes[0].args[1]}` ends", lambda: any(
            codes := [each.poll() for each in processes]) or None not in codes)
        for each in processes:
            if each.returncode:
                raise Broken("completes", f"`{each.args[1]}` ended with {each.returncode}: "
                             f"{self.errors()}")

    def printed(self):
        return "".join(path.read_text(errors="replace")
                       for path in sorted(self.folder.glob("*.out")) if path.stem != "refused")

    def errors(self):
        lines = dict.fromkeys(line[:500] for line in self.printed().splitlines()
                              if "error" in line.lower() or line.startswith("viaduct "))
        return " | ".join(list(lines)[-2:])


def new_address():
    return f"127.0.0.1:{harness.free_ports(1)[0]}"
