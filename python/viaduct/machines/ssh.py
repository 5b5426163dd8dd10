"""Drives OpenSSH: the connections to one host, and all that travels over them.

An SSH channel has a window of 2 MiB, which allows 170 Mbit/s at a round trip of 100 ms. So there
are several connections. The forwards are added to an open connection. Only so can Viaduct drop the
forwards of the user's configuration, and follow a requeued job without a new login.
"""
from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from .children import LOOK_S, Child, Tick, last_words
from .errors import Failed, Unreachable

# One TCP connection cannot fill a long link. A common rule of firewalls blocks the sixth.
CONNECTIONS = 4
SSH_FAILED = 255
CONNECT_S = 60
MARK = "\x1fviaduct "       # before each line of an answer, because a login script may print too
# The machine's shell sees only this text. All else is in the first line of the input.
LOADER = "python3 -I -c 'import sys; exec(sys.stdin.buffer.readline())'"
# Whatever the user's configuration says, the machine gets no way back, and nothing prompts.
OPTIONS = ("BatchMode=yes", "ForwardAgent=no", "ForwardX11=no", "GSSAPIDelegateCredentials=no",
           "ClearAllForwardings=yes", "Tunnel=no", "PermitLocalCommand=no", "RemoteCommand=none",
           "UpdateHostKeys=no", "ControlPersist=no", "Compression=no", "ConnectTimeout=20",
           "ServerAliveInterval=5", "ServerAliveCountMax=6", "LogLevel=ERROR")
HOST = re.compile(r"(?!-)(?!.*@-)[\w.@:/\[\]+-]{1,300}", re.ASCII)      # as in jobs/ssh.c

Say = Callable[[str], None]


def destination(host: str) -> str:
    """`ssh` takes a port only in a URI."""
    return f"ssh://{host}" if re.fullmatch(r"([^:/]+|[^:/]*\[.*\]):\d+", host) else host


def _environment() -> dict[str, str]:
    """A jump host's `ssh` gets none of our options, and would open a window for a password."""
    hidden = ("DISPLAY", "WAYLAND_DISPLAY", "SSH_ASKPASS")
    return {**{name: value for name, value in os.environ.items() if name not in hidden},
            "SSH_ASKPASS_REQUIRE": "never"}


class Call(Child):
    """One function of a script in remote/, while it runs on the machine."""

    def __init__(self, ssh: Sequence[str], function: str, request: dict[str, Any], say: Say,
                 payload: bytes = b"") -> None:
        module, name = function.split(".")
        source = (Path(__file__).parent / "remote" / f"{module}.py").read_text()
        frame = (Path(__file__).parent / "remote/frame.py").read_text()
        line = (f"sys.version_info < (3, 9) and sys.exit('its python3 is older than 3.9'); "
                f"script = {{}}; exec({source!a}, script); exec({frame!a}); "
                f"serve(script[{name!a}], {json.dumps(request)!a}, {MARK!a})\n")
        super().__init__([*ssh, LOADER], line.encode() + payload)
        self._say = say
        self._answer: dict[str, Any] = {}

    def is_done(self) -> bool:
        """Also passes on what the script says."""
        has_ended = self.code is not None
        for line in self.new_lines():
            if MARK in line:
                self._answer = json.loads(line.partition(MARK)[2])
                if "say" in self._answer:
                    self._say(self._answer["say"])
        return has_ended

    def result(self) -> Any:
        if "result" in self._answer:
            return self._answer["result"]
        if "error" in self._answer:
            raise Failed(self._answer["error"])
        if self.code == SSH_FAILED or (self.code or 0) < 0 or (self.code or 0) > 128:
            raise Unreachable(last_words(self.errors()) or "the connection broke")
        raise Failed(f"it cannot run python3: {last_words(self.errors() or self.output())}")


class Host(contextlib.ExitStack):
    """Open connections, which close with the `with` block."""

    def __init__(self, name: str, tick: Tick, say: Say) -> None:
        super().__init__()
        self.name, self._tick, self._say = name, tick, say
        # TMPDIR may be too long for a socket, and ssh expands some characters of a path.
        self._folder = Path(self.enter_context(
            tempfile.TemporaryDirectory(prefix="viaduct-ssh-", dir="/tmp")))
        self._masters: dict[str, Child | None] = {}     # by socket; None: it is the user's own
        self._opening: dict[str, Child] = {}
        self._forwards: list[tuple[str, str]] = []
        self.callback(self.close_tunnels)

    # ---- connections ----
    def connect(self, known_hosts: Path | None = None, is_new: bool = False,
                count: int = CONNECTIONS) -> None:
        """known_hosts: the run's own file, for a machine that Viaduct has started."""
        options = [*OPTIONS, f"StrictHostKeyChecking={'accept-new' if is_new else 'yes'}"]
        if known_hosts:
            known_hosts.touch()
            (self._folder / "known_hosts").symlink_to(known_hosts.resolve())
            options.append(f"UserKnownHostsFile={self._folder}/known_hosts")
        words = [word for option in options for word in ("-o", option)]
        self._begin_masters(words, [0])     # alone, so that a wrong key fails only once
        refusal = self._await_masters()
        if not refusal:
            self._begin_masters(words, range(1, count))
        elif known_hosts or not self._borrow_master():
            raise Unreachable(refusal)

    def _begin_masters(self, options: Sequence[str], numbers: Sequence[int]) -> None:
        """Each ends with this process, when its input closes."""
        for socket in (str(self._folder / str(number)) for number in numbers):
            self._opening[socket] = self.enter_context(Child(
                ["ssh", *options, "-T", "-M", "-S", socket, "--", destination(self.name), "cat"],
                stdin=subprocess.PIPE, env=_environment()))

    def _await_masters(self) -> str:
        """Returns why one did not open."""
        until, refusal = time.monotonic() + CONNECT_S, ""
        while self._opening:
            socket, master = self._opening.popitem()
            while master.code is None and not os.path.exists(socket) and time.monotonic() < until:
                self._tick()
                time.sleep(LOOK_S)
            if master.code is None and os.path.exists(socket):
                self._masters[socket] = master
            else:
                refusal = last_words(master.errors(), 2) or "it does not answer"
        return refusal

    def _borrow_master(self) -> bool:
        """Takes the connection that the user has opened, as with a one-time code."""
        with Child(["ssh", "-G", "--", destination(self.name)]) as settings:
            settings.wait(self._tick)
            found = re.search(r"^controlpath (.+)$", settings.output(), re.MULTILINE)
        if not found:
            return False
        socket = self._folder / "borrowed"
        socket.symlink_to(os.path.expanduser(found[1]))
        if self._control(str(socket), "check"):
            return False
        self._masters[str(socket)] = None
        return True

    @staticmethod
    def _through(socket: str) -> list[str]:
        """Without its master, `ssh` would connect by itself."""
        return ["ssh", "-F", "/dev/null", "-o", "ProxyCommand=false", "-S", socket, "-T"]

    def _control(self, socket: str, *words: str) -> str:
        """Returns the error of an order to a master."""
        with Child([*self._through(socket), "-O", *words, "machine"]) as order:
            try:
                code = order.process.wait(CONNECT_S)
            except subprocess.TimeoutExpired:
                return "it does not answer"
            return (last_words(order.errors()) or "ssh has failed") if code else ""

    @property
    def connections(self) -> int:
        self._await_masters()       # fewer are only slower
        return len(self._masters)

    def check(self) -> None:
        for master in self._masters.values():
            if master and master.code is not None:
                raise Unreachable(last_words(master.errors(), 1) or "the connection broke")

    # ---- scripts ----
    def call(self, function: str, request: dict[str, Any], payload: bytes = b"") -> Call:
        ssh = [*self._through(next(iter(self._masters))), "machine"]
        return Call(ssh, function, request, self._say, payload)

    def ask(self, function: str, request: dict[str, Any], payload: bytes = b"") -> Any:
        with self.call(function, request, payload) as call:
            while not call.is_done():
                self._tick()
                time.sleep(LOOK_S)
            return call.result()

    # ---- files ----
    def rsync(self, connection: int, program: str, words: Sequence[str],
              names: bytes = b"") -> Child:
        """A path on the machine begins with `machine:`. program: rsync there."""
        ssh = " ".join(self._through(list(self._masters)[connection]))
        return Child(["rsync", "--protect-args", "--times", "--perms", "--info=progress2",
                      "--partial-dir=.viaduct-partial", f"--rsh={ssh}",
                      f"--rsync-path={shlex.quote(program)}", *words], names,
                     env={**os.environ, "LC_ALL": "C"})

    def check_rsync(self, copy: Child) -> None:
        if copy.code:
            self.ask("prepare.answer", {})      # these two raise Unreachable if that is the cause
            self.check()
            if copy.code == SSH_FAILED:
                raise Unreachable(last_words(copy.errors(), 1))
            raise Failed(f"rsync has failed: {last_words(copy.errors(), 4)}")

    # ---- tunnels ----
    def open_tunnels(self, folder: str, target: str) -> list[str]:
        """Lets a new socket in that folder lead to HOST:PORT, over each connection."""
        paths = [f"{folder}/{secrets.token_hex(6)}.socket" for _ in range(self.connections)]
        self._forwards = [(each, f"{path}:{target}") for each, path in zip(self._masters, paths)]
        if error := self._order_forwards("forward"):
            self.ask("prepare.answer", {})
            self.check()
            raise Failed("its sshd forwards no sockets; it needs `AllowTcpForwarding yes` and "
                         "`AllowStreamLocalForwarding yes`, and a key without `restrict` "
                         f"({error})")
        return paths

    def _order_forwards(self, order: str) -> str:
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            errors = pool.map(lambda each: self._control(each[0], order, "-R", each[1]),
                              self._forwards)
        return next(filter(None, errors), "")

    def close_tunnels(self) -> None:
        self._order_forwards("cancel")
        self._forwards = []
