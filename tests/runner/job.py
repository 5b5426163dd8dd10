"""One running test program, and the wall and CPU time of its tests."""
from __future__ import annotations

import contextlib
import os
import re
import subprocess
import time
from pathlib import Path

from tables import ROOT
from tap import Output

PYTHON = ROOT / "build/venv-oracle/bin/python"
# Lines of a pytest file, and the module that its process then needs.
PRELOADS = {
    rb"(?m)^ *(import|from) (torch|transformers|simgpu|viaduct\.loop)\b": "torch._dynamo",
    rb"(?m)^(import|from) transformers\b": "transformers.trainer",
}


def is_pytest(program: str) -> bool:
    path = Path(program.split("::")[0])
    return path.name.startswith("test_") and path.suffix == ".py"


def must_be_alone(program: str) -> bool:
    try:
        return bool(re.search(rb"(?m)^# alone: ", Path(program.split("::")[0]).read_bytes()))
    except OSError:
        return False  # it fails when it is started


def table_name(program: str) -> str:
    """The name of a program in the tables: its path from the top folder."""
    path, separator, test = program.partition("::")
    return os.path.relpath(Path(path).parent.resolve() / Path(path).name, ROOT) + separator + test


def interpreter(program: str) -> list[str]:
    """A pytest file that imports PyTorch runs in a fork of a process that has done so."""
    modules = []
    with contextlib.suppress(OSError):      # pytest reports it
        source = Path(program.split("::")[0]).read_bytes()
        modules = [module for line, module in PRELOADS.items() if re.search(line, source)]
    if not modules or os.environ.get("TEST_FULL"):
        return [str(PYTHON)]
    return [str(PYTHON), str(ROOT / "tests/loop/forks.py"), ",".join(modules)]


def tree_cpu_s(pid: int) -> float:
    """CPU time of a process and its descendants so far. Orphans do not count."""
    seconds = 0.0
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_bytes().rsplit(b")", 1)[1].split()
        seconds = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            seconds += sum(tree_cpu_s(int(child)) for child in children.read_text().split())
    return seconds


class Job:
    def __init__(self, program: str, folder: Path, timeout_s: str, seed: str) -> None:
        self.program = program
        self.output = Output()
        self.wall_s = self.cpu_s = 0.0
        self.stderr = ""
        self.loads: list[float] = []
        # Files, not pipes: a process that a test leaves behind would keep a pipe open.
        self._out, self._err = folder / "out", folder / "err"
        self._fork_times = folder / "fork-times"
        self._fork_times.touch()
        self._bytes_read = 0
        self._began_s = time.monotonic()
        with self._out.open("ab") as out, self._err.open("ab") as err:
            # After "::", a script has its argument, and a pytest file has a test or a piece.
            command, stdout = program.split("::", 1), out
            if is_pytest(program):
                stdout = err
                is_piece = re.fullmatch(r"\d+/\d+", command[-1])
                tests = [f"--piece={command[1]}", command[0]] if is_piece else [program]
                command = [*interpreter(program), "-m", "pytest", "-q", f"-c{ROOT}/pytest.ini",
                           "-p", "runner.pytest_tap", f"--tap-file={self._out}", *tests]
            # timeout(1) passes signals on to the program's whole process group.
            self._process = subprocess.Popen(
                ["timeout", "--kill-after=10", timeout_s, *command], stdin=subprocess.DEVNULL,
                stdout=stdout, stderr=err, env=dict(os.environ, CMOCKA_MESSAGE_OUTPUT="TAP",
                                                    VIADUCT_TEST_SEED=seed,
                                                    TEST_FORK_TIMES=str(self._fork_times)))

    def has_ended(self) -> bool:
        pid, status, usage = os.wait4(self._process.pid, os.WNOHANG)
        if pid == 0:
            self._read_lines(ended=False)
            return False
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        cpu_s = usage.ru_utime + usage.ru_stime + self._forks_cpu_s()
        self._read_lines(ended=True, cpu_s=cpu_s)
        self.wall_s, self.cpu_s = time.monotonic() - self._began_s, cpu_s
        self.stderr = self._err.read_text(errors="replace")
        if not self.output.tests and not is_pytest(self.program):  # older cmocka uses stderr
            for line in self.stderr.split("\n"):
                self.output.read(line)
        self.output.add_cmocka_reasons(self.stderr)
        self.output.finish(code if code >= 0 else 128 - code)
        return True

    def stdout(self) -> str:
        return self._out.read_text(errors="replace")

    def terminate(self) -> None:
        self._process.terminate()

    def wait(self) -> None:
        self._process.wait()

    def _forks_cpu_s(self) -> float:
        """Of the scripts that tests/loop/fork_server.py has started for this program."""
        times = dict(re.findall(r"(\d+) (\S+)\n", self._fork_times.read_text()))
        return sum(tree_cpu_s(int(pid)) if text == "running" else float(text)
                   for pid, text in times.items())

    def _read_lines(self, ended: bool, cpu_s: float = 0.0) -> None:
        """A test is charged with the time since the result before it."""
        if self._out.stat().st_size == self._bytes_read:
            return
        with self._out.open("rb") as out:
            out.seek(self._bytes_read)
            data = out.read()
        if not ended:
            data = data[:data.rfind(b"\n") + 1]
        self._bytes_read += len(data)
        known = len(self.output.tests)
        for line in data.decode(errors="replace").split("\n"):
            if line:
                self.output.read(line)
        if len(self.output.tests) > known:
            wall_s = time.monotonic() - self._began_s
            cpu_s = max(self.cpu_s, cpu_s if ended else
                        tree_cpu_s(self._process.pid) + self._forks_cpu_s())
            test = self.output.tests[known]
            test.wall_s, test.cpu_s = wall_s - self.wall_s, cpu_s - self.cpu_s
            self.wall_s, self.cpu_s = wall_s, cpu_s
