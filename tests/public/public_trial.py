"""One run of a public program with the probe, and its oracle: plain torchrun."""
from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import harness
from public_programs import HERE, Program, words

PACKAGES = Path(sys.prefix)
DEADLINE_SECONDS = 900
PASSES_BEFORE_FAULT = 7    # between two saves


@dataclass(frozen=True)
class Trial:
    program: Program
    inputs: Path
    folder: Path
    ranks: int
    faults: int = 0
    commands: tuple[Path, ...] = ()     # folders that come first on the PATH
    enter: Path | None = None           # of public_disks.py

    def prepare(self) -> None:
        (self.folder / "probe").mkdir(parents=True)
        for start in range(self.faults):
            (self.folder / f"probe/hold-{start}").write_text(str(PASSES_BEFORE_FAULT))

    def environment(self) -> dict[str, str]:
        packages = [PACKAGES / self.program.packages] if self.program.packages else []
        commands = [*self.commands, *(path / "bin" for path in packages),
                    Path(sys.executable).parent]
        return {
            "PYTHONPATH": ":".join(map(str, [HERE / "probe", HERE / "programs", *packages])),
            "PATH": ":".join([*map(str, commands), os.environ["PATH"]]),
            "PROBE_FOLDER": str(self.folder / "probe"), "HF_HOME": str(self.inputs / "cache"),
            "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "DO_NOT_TRACK": "1",
            "AWS_EC2_METADATA_DISABLED": "true", "OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0",
            "TORCHDYNAMO_DISABLE": "1", "PYTHONDONTWRITEBYTECODE": "",
            "NO_GCE_CHECK": "true", "WANDB_MODE": "disabled", "YOLO_CONFIG_DIR": str(self.inputs),
            "KERAS_HOME": str(self.inputs / "cache"), **self.program.environment}

    def refuse_restart(self, start: int) -> None:
        """For the condition of a wait: a restart after `start` that no fault has caused fails."""
        log = self.log()
        assert f"start {start + 2}: the program" not in log, log

    def held(self, start: int, launcher: subprocess.Popen[bytes]) -> list[int]:
        """Waits until the probe holds all ranks of a start, and returns their process ids."""
        marks = [self.folder / f"probe/held-{start}-{rank}" for rank in range(self.ranks)]
        harness.wait_for(lambda: launcher.poll() is not None or all(map(Path.is_symlink, marks))
                         or self.refuse_restart(start), DEADLINE_SECONDS, 0.2, story=self.log)
        assert launcher.poll() is None, self.log()
        return [int(os.readlink(mark)) for mark in marks]

    def losses(self, start: int, rank: int) -> list[float]:
        text = (self.folder / f"probe/losses-{start}-{rank}").read_text()
        return [float(line) for line in text.split()]

    def log(self) -> str:
        paths = [self.folder / "log", self.folder / "terminal",
                 *self.folder.glob("*/log/worker-*.out")]
        return "\n".join(path.read_text(errors="replace")[-3000:]
                         for path in paths if path.exists())


def by_hand(word: str, work: Path) -> str:
    """What a user would type for a word of resume_args."""
    if "*" not in word:
        return word
    step, newest = max((int(re.findall(r"\d+", path.name)[-1]), path)
                       for path in work.glob(word.strip("{}")))
    return str(step if word.startswith("{") else newest.relative_to(work))


def run_oracle(trial: Trial) -> None:
    """After each fault, torchrun is started again with the program's arguments for a resume."""
    trial.prepare()
    work, program = trial.folder / "work", trial.program
    work.mkdir(exist_ok=True)
    for start in range(trial.faults + 1):
        command = ["python3", "-m", "torch.distributed.run",
                   f"--master-port={harness.free_ports(1)[0]}",
                   f"--nproc-per-node={trial.ranks}", "--no-python", "--",
                   *([str(trial.enter)] if trial.enter else []),
                   *words(program.oracle_command or program.command, trial.inputs, trial.ranks)]
        if start:
            command += [by_hand(word, work) for word in program.resume_args.split()]
        with (trial.folder / "log").open("a") as log, subprocess.Popen(
                command, cwd=work, env={**os.environ, **trial.environment()}, stdout=log,
                stderr=log) as torchrun:
            try:
                if start < trial.faults:
                    for pid in trial.held(start, torchrun):
                        os.kill(pid, signal.SIGKILL)
                else:
                    assert torchrun.wait(DEADLINE_SECONDS) == 0, trial.log()
            finally:
                torchrun.terminate()
