"""On the machine: runs `viaduct join`, and gives it one address that leads into the tunnels.

A process in the background holds that address, so the site outlives each SSH connection. The
tunnels end in sockets with new names each time, because sshd keeps those of a cut connection.
"""
from __future__ import annotations

import contextlib
import ctypes
import fcntl
import hashlib
import itertools
import json
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, Callable

Say = Callable[[str], None]
LOOK_S = 0.1
PIECE_BYTES = 1 << 18
PR_SET_PDEATHSIG = 1
NOTES = ("finished", "stopped", "failed", "refused", "removed", "drained")      # of join/joined.c


def _write(path: Path, content: bytes) -> None:
    draft = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
    draft.replace(path)


def _read(path: Path) -> str | None:
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError:
        return None


def _private(path: Path) -> Path:
    path.mkdir(mode=0o700, exist_ok=True)
    found = path.lstat()
    if found.st_uid != os.getuid() or not stat.S_ISDIR(found.st_mode) or found.st_mode & 0o077:
        raise RuntimeError(f"{path} is not your private folder; remove it")
    return path


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]


def local_folder(say: Say, folder: str, node: int) -> str:
    """A private folder on this host's own disk, whose path is short enough for a socket."""
    return str(_private(Path(f"/tmp/viaduct-site-{_digest(f'{os.getuid()} {folder} {node}')}")))


def key_folder(folder: str) -> str:
    """In memory, because a key on the disk of the checkpoints would protect nothing."""
    return f"/dev/shm/keys-of-viaduct-{_digest(folder)}"


# ---- the address ----
def _pump(source: socket.socket, target: socket.socket) -> None:
    piece = memoryview(bytearray(PIECE_BYTES))
    try:
        while size := source.recv_into(piece):
            target.sendall(piece[:size])
        target.shutdown(socket.SHUT_WR)
    except OSError:
        _cut(source, target)


def _cut(*ends: socket.socket) -> None:
    for end in ends:
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


class Spreader:
    """Gives each caller the next tunnel, and ends the calls in tunnels that were replaced."""

    def __init__(self, listener: socket.socket, listing: Path) -> None:
        self._listener, self._listing = listener, listing
        self._calls: dict[socket.socket, tuple[str, socket.socket]] = {}
        threading.Thread(target=self._accept, daemon=True).start()

    def _tunnels(self) -> list[str]:
        return (_read(self._listing) or "").split()

    def _accept(self) -> None:
        for turn in itertools.count():
            try:
                caller, _ = self._listener.accept()
            except OSError:
                time.sleep(LOOK_S)
                continue
            threading.Thread(target=self._carry, args=(caller, turn), daemon=True).start()

    def _carry(self, caller: socket.socket, turn: int) -> None:
        tunnels = self._tunnels() or [""]
        path = tunnels[turn % len(tunnels)]
        with caller, socket.socket(socket.AF_UNIX) as tunnel, contextlib.suppress(OSError):
            self._calls[caller] = path, tunnel
            caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tunnel.connect(path)
            back = threading.Thread(target=_pump, args=(tunnel, caller), daemon=True)
            back.start()
            _pump(caller, tunnel)
            back.join()
        self._calls.pop(caller, None)

    def end_old_calls(self) -> None:
        calls = self._calls.copy()      # first, so that none is newer than the list
        tunnels = self._tunnels()
        for caller, (path, tunnel) in calls.items():
            if path not in tunnels:
                _cut(caller, tunnel)


# ---- the process in the background ----
def _lock(local: Path) -> int | None:
    """None: the process runs. A locked folder is also safe from the cleaner of /tmp."""
    descriptor = os.open(local, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def _runs(local: Path) -> bool:
    descriptor = _lock(local)
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is None


def _serve(run: Path, local: Path, node: int, listener: socket.socket, argv: list[str],
           environment: dict[str, str]) -> None:
    def die_with_parent() -> None:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)

    join = subprocess.Popen(argv, cwd=run / "work", env=environment, preexec_fn=die_with_parent)
    signal.signal(signal.SIGTERM, lambda *_: join.terminate())
    spreader = Spreader(listener, local / "tunnels")
    while join.poll() is None:
        spreader.end_old_calls()
        time.sleep(LOOK_S)
    shutil.rmtree(key_folder(str(run)), ignore_errors=True)
    _write(run / f"exit.{node}", str(join.returncode).encode())


def _environment(say: Say, run: Path, setup: str | None, python: str | None) -> dict[str, str]:
    found = {name: value for name, value in os.environ.items() if not name.startswith("SSH_")}
    if python:
        found.pop("PYTHONHOME", None)
        return {**found, "VIRTUAL_ENV": str(Path(python).parents[1]),
                "PATH": f"{Path(python).parent}:{found.get('PATH', os.defpath)}"}
    say("runs its `setup`")
    # A login shell knows `module`. The variables leave by a descriptor of their own.
    script = 'set -e; eval "$VIADUCT_SETUP"; unset VIADUCT_SETUP; env -0 >/dev/fd/$0'
    with tempfile.TemporaryFile() as variables, tempfile.TemporaryFile() as output:
        shell = shutil.which("bash") or "sh"
        code = subprocess.call([shell, "-lc", script, str(variables.fileno())],
                               cwd=run / "work", env={**found, "VIADUCT_SETUP": setup or ""},
                               stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                               pass_fds=[variables.fileno()])
        output.seek(0)
        pairs = [os.fsdecode(pair).partition("=") for pair in variables.read().split(b"\0") if pair]
        if code or not pairs:
            words = " ".join(output.read().decode(errors="replace").split())[-500:]
            raise RuntimeError(f"its `setup` has ended with code {code}: {words}")
    return {name: value for name, _, value in pairs}


def _start(say: Say, run: Path, local: Path, node: int, join: dict[str, Any]) -> None:
    if (lock := _lock(local)) is None:
        return
    environment = _environment(say, run, join["setup"], join["python"])
    environment["PATH"] = f"{environment.get('PATH', os.defpath)}:{run}/viaduct/bin"
    environment.update(join["variables"])
    listener = socket.create_server(tuple(join["address"]), backlog=4096)
    (run / f"exit.{node}").unlink(missing_ok=True)
    _write(local / "join", json.dumps(join).encode())
    if process := os.fork():
        _write(local / "process", str(process).encode())
        listener.close()
        os.close(lock)
        return
    try:
        os.setsid()
        output = os.open(run / f"join.{node}.out", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        _serve(run, local, node, listener, join["argv"], environment)
    except Exception as why:
        print(why, file=sys.stderr, flush=True)
        _write(run / f"exit.{node}", b"2")
    finally:
        os._exit(0)


def stop(say: Say, folder: str, node: int, first_wait_s: float, grace_s: float) -> None:
    """Lets the site leave. first_wait_s: for a site that is ending by itself."""
    local = Path(local_folder(say, folder, node))
    for ask, wait_s in (0, first_wait_s), (signal.SIGTERM, grace_s), (signal.SIGKILL, 10):
        until = time.monotonic() + wait_s
        if _runs(local) and (process := _read(local / "process")):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(process), ask)
        while _runs(local) and time.monotonic() < until:
            time.sleep(LOOK_S)


def _outcome(run: Path, site: str, node: int) -> dict[str, Any]:
    state = run / "site/state"
    code = _read(run / f"exit.{node}")
    return {"code": int(code) if code else None, "is_emptied": not (run / "ready").exists(),
            "is_warned": (state / f"warned.{node}").exists(),
            "note": next((n for n in NOTES if (state / f"agent-{site}.{n}").exists()), None),
            "output": (_read(run / f"join.{node}.out") or "")[-3000:]}


def attend(say: Say, folder: str, site: str, node: int, attempt: str, tunnels: list[str],
           token: str, keys: list[str], join: dict[str, Any]) -> dict[str, Any]:
    """Starts the site unless it runs, and returns how it has ended.

    attempt: a site that has ended since a call with the same text is not started again.
    """
    run, local = Path(folder), Path(local_folder(say, folder, node))
    _write(local / "tunnels", "\n".join(tunnels).encode())
    for path in local.glob("*.socket"):
        if str(path) not in tunnels:
            path.unlink(missing_ok=True)
    is_other = _read(local / "join") != json.dumps(join)
    if is_other or not (run / f"join.{node}.out").exists():     # or its folder was emptied
        stop(say, folder, node, 0, 30)
    _write(run / "token", token.encode())
    for number, key in enumerate(keys):
        _write(_private(Path(key_folder(folder))) / str(number), key.encode())
    if is_other or _read(local / "attempt") != attempt or not (run / f"exit.{node}").exists():
        _start(say, run, local, node, join)
    _write(local / "attempt", attempt.encode())
    for turn in itertools.count():
        if not _runs(local) or not (run / "ready").exists():
            break
        if turn % 100 == 0:
            print(flush=True)       # fails when the connection is gone, and so ends this call
        time.sleep(LOOK_S)
    return _outcome(run, site, node)


def newest_copy(say: Say, folder: str) -> dict[str, Any] | None:
    """The site's newest checkpoint, as `viaduct ckpt ls --json` has it."""
    if not any(Path(folder).glob("site/ckpt/*/step-*")):
        return None
    listed = subprocess.run([f"{folder}/viaduct/bin/viaduct", "ckpt", "ls", "--json",
                             f"{folder}/site"], capture_output=True, text=True)
    if listed.returncode:
        raise RuntimeError(f"cannot list its checkpoints: {listed.stderr.strip()}")
    return max((copy for copy in json.loads(listed.stdout) if copy["published"]), default=None,
               key=lambda copy: (copy["generation"], copy["step"]))
