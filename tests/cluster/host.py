"""A machine of the test cluster: namespaces for its processes, network, mounts and name."""
import contextlib
import ctypes
import os
import shlex
import stat
import subprocess
import sys
import uuid
from pathlib import Path
from typing import NamedTuple

import harness
from hide import hide

PATIENCE_S = float(os.environ.get("TEST_PATIENCE_S", harness.TIMEOUT_S))
PATH = os.pathsep.join([str(Path(harness.PROGRAM).parent), str(Path(sys.executable).parent),
                        "/usr/sbin", "/usr/bin", "/sbin", "/bin"])
INHERITED = ("GLIBC_TUNABLES", "ATEN_CPU_CAPABILITY", "TEST_QUICK_PYTHON", "VIADUCT_EXPORT_TRIAL")
OWN_FOLDERS = {"/tmp": "1777", "/dev/shm": "1777", "/run": "755", "/home": "755"}

_libc = ctypes.CDLL(None, use_errno=True)


class User(NamedTuple):
    name: str
    uid: int
    home: Path


ROOT = User("root", 0, Path("/"))


def _covers(needed):
    """Commands that give a host its own folders, and let every user reach the needed ones."""
    needed = [Path(path).resolve() for path in (harness.ROOT, *needed)]
    closed = {str(parent): "755" for path in needed for parent in path.parents
              if not parent.stat().st_mode & stat.S_IXOTH}
    return [hide(folder, f"mode={mode}", needed)
            for folder, mode in sorted({**closed, **OWN_FOLDERS}.items())]


@contextlib.contextmanager
def _children_in(pid):
    """Meanwhile, the children of this thread belong to the PID namespace of that process."""
    def enter(namespace):
        if _libc.setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), "setns")

    with open("/proc/self/ns/pid") as own, open(f"/proc/{pid}/ns/pid") as other:
        enter(other)
        try:
            yield
        finally:
            enter(own)


class Host:
    """Its first process reads a pipe, so the host ends with this process at the latest."""

    def __init__(self, name, folder, user, addresses):
        """folder: that of the rig, which all hosts see. addresses: the names that it knows."""
        self.name, self.user, self.home, self._started = name, user, user.home, []
        self.variables = {"PATH": PATH, "LANG": "C.UTF-8", "OMP_NUM_THREADS": "1",
                          **{key: os.environ[key] for key in INHERITED if key in os.environ}}
        self._logs = folder / "log"
        files = {
            "/etc/hosts": "".join(f"{address} {known}\n" for known, address in {
                "localhost": "127.0.0.1", **addresses}.items()),
            "/etc/passwd": f"{user.name}:x:{user.uid}:{user.uid}::{user.home}:/bin/bash\n"
                           + Path("/etc/passwd").read_text(),
            "/etc/group": f"{user.name}:x:{user.uid}:\n" + Path("/etc/group").read_text(),
            "/etc/nsswitch.conf": "".join(f"{table}: files\n" for table in (
                "hosts", "passwd", "group", "services", "protocols", "rpc")),
            "/proc/sys/kernel/random/boot_id": f"{uuid.uuid4()}\n"}
        script = [
            "read -r pid _ </proc/self/stat", "mount -t proc proc /proc", f"hostname {name}",
            "ip link set lo up", *_covers([folder, sys.prefix, sys.base_prefix]),
            f"mkdir -p {user.home}",
            *(f"printf %s {shlex.quote(text)} >/run/{Path(path).name}\n"
              f"mount --bind /run/{Path(path).name} {path}" for path, text in files.items()),
            "echo $pid", "cat", "exit"]     # while bash waits, it reaps the orphans
        self._first = subprocess.Popen(
            ["unshare", "--mount", "--uts", "--net", "--ipc", "--pid", "--fork", "--kill-child",
             "bash", "-ec", "\n".join(script)], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            env={"PATH": PATH}, cwd="/", start_new_session=True, umask=0o22)
        self.pid = int(self._first.stdout.readline() or 0)
        assert self.pid, f"the host {name} did not start"

    def close(self):
        self._first.stdin.close()
        self._first.stdout.close()
        for process in self._started:       # the namespace lasts until they are reaped
            process.wait()
        self._first.wait()

    def path(self, path=""):
        """Lets the test use a file through this host's mounts. A relative path begins at home."""
        return Path(f"/proc/{self.pid}/root{self.home / path}")

    def command(self, *words, cwd="", user=None, env=None, enters_pids=True):
        """The words that run a command here, by default as the host's user and in its home."""
        user = user or self.user
        variables = {**self.variables, "HOME": user.home, "USER": user.name, **(env or {})}
        return [*map(str, [
            "nsenter", f"--target={self.pid}", "--mount", "--uts", "--net", "--ipc",
            *["--pid"] * enters_pids, f"--setuid={user.uid}", f"--setgid={user.uid}",
            "env", "-i", "-C", user.home / cwd,
            *(f"{name}={value}" for name, value in variables.items()), *words])]

    def popen(self, *words, cwd="", user=None, env=None, **more):
        """Starts that command. nsenter does not fork here, so a signal reaches the command."""
        command = self.command(*words, cwd=cwd, user=user, env=env, enters_pids=False)
        with _children_in(self.pid):
            process = subprocess.Popen(command, **more)
        process.args = [self.name, *words]      # for the message of a failed wait
        self._started.append(process)
        return process

    def start(self, *words, **more):
        """Starts a command in the background. The result's `log` is the path of its output."""
        log = self._logs / f"{self.name}-{len(self._started):03}.out"
        with log.open("w") as output:
            print("$", *words, file=output, flush=True)
            process = self.popen(*words, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                                 start_new_session=True, **more)
        process.log = log
        return process

    def run(self, *words, check=True, **more):
        """Runs a command to its end, and returns a CompletedProcess."""
        process = self.popen(*words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                             stderr=subprocess.PIPE, text=True, **more)
        printed, errors = process.communicate(timeout=PATIENCE_S)
        assert not (check and process.returncode), (
            f"{words} ended with {process.returncode} on {self.name}: {printed}{errors}")
        return subprocess.CompletedProcess(words, process.returncode, printed, errors)

    def administer(self, *commands):
        """Runs shell commands as root."""
        return self.run("bash", "-ec", "\n".join(commands), user=ROOT).stdout

    def processes(self):
        """(pid, words) of the user's processes. The pids are valid in the test's namespace."""
        own = os.readlink(f"/proc/{self.pid}/ns/pid")
        for pid, words in harness.command_lines():
            with contextlib.suppress(OSError):
                if (os.readlink(f"/proc/{pid}/ns/pid") == own
                        and os.stat(f"/proc/{pid}").st_uid == self.user.uid):
                    yield pid, [os.fsdecode(word) for word in words[:-1]]

    def wire(self, device, other, other_device):
        """Lays a cable to another host."""
        subprocess.run(["ip", "link", "add", device, "netns", str(self.pid), "type", "veth", "peer",
                        "name", other_device, "netns", str(other.pid)], check=True,
                       env={"PATH": PATH})
