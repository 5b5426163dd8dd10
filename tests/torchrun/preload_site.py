"""A folder with placeholders, a mock of their server, and programs with the preloaded library."""
import contextlib
import os
import socket
import stat
import subprocess
import sys
import textwrap
import threading

from viaduct.torchrun.entry import preload

CONTENT = b"weights " * 100
MTIME_S = 1_700_000_000
SLOTS = 65536
PRELUDE = f"""
import ctypes, errno, os, stat, sys
libc, CONTENT, CWD = ctypes.CDLL(None, use_errno=True), {CONTENT!r}, -100
own, *others = os.environ.get("VIADUCT_FOLDER_PATHS", "").split("\\n")
def pointer(name, *arguments):
    function = libc[name]
    function.restype = type("Pointer", (ctypes.c_void_p,), {{}})
    return function(*arguments)
def read(path):
    with open(path, "rb") as file:
        return file.read()
def error_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
"""


class Site:
    """A file arrives when a program waits for it. Tests replace `answer` for other servers."""

    def __init__(self, work):
        self.work, self.folder, self.home = work, work / "out", work / ("long" * 30)
        self.folder.mkdir()
        self.home.mkdir()
        (self.home / "appends").write_bytes(bytes(8 * SLOTS))
        self.others, self.requests, self.takings, self.pending = [], [], [], {}
        self._listener = socket.socket(socket.AF_UNIX)
        home = os.open(self.home, os.O_PATH)
        self._listener.bind(f"/proc/self/fd/{home}/socket")
        os.close(home)
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self):
        if self._thread.is_alive():
            self._listener.shutdown(socket.SHUT_RDWR)
            self._thread.join()
        self._listener.close()

    def _serve(self):
        while True:
            try:
                self.connection = self._listener.accept()[0]
            except OSError:
                return
            with self.connection, contextlib.suppress(ConnectionError):
                verb, inode = self.connection.recv(64).decode().split(" ")
                if verb in ("spare", "release") and int(inode):
                    self.takings.append((verb, int(inode)))
                    self.connection.sendall(b"\n")
                    continue
                self.requests.append(verb)
                self.connection.sendall(self.answer(verb, int(inode)))

    def answer(self, verb, inode):
        if verb == "tool":
            for each in list(self.pending):
                self.arrive(each)
            return b"\n"
        if inode not in self.pending:
            return b"-\n"
        if verb == "size":
            return b"%d\n" % len(self.pending[inode][1])
        self.arrive(inode)
        return b"\n"

    def announce(self, name="save", content=CONTENT):
        path, draft = self.folder / name, self.work / "placeholder"
        path.parent.mkdir(parents=True, exist_ok=True)
        os.mknod(draft, stat.S_IFSOCK)
        inode = draft.stat().st_ino
        self.pending[inode] = path, content
        self._place(draft, path, 0o1660)
        return inode

    def arrive(self, inode):
        path, content = self.pending.pop(inode)
        (self.work / "draft").write_bytes(content)
        self._place(self.work / "draft", path, 0o660)

    @staticmethod
    def _place(draft, path, mode):
        draft.chmod(mode)
        os.utime(draft, (MTIME_S, MTIME_S))
        draft.rename(path)

    @property
    def waits(self):
        return self.requests.count("await")

    def run(self, *command, **variables):
        env = {**os.environ, "VIADUCT_FOLDER": str(self.home), "VIADUCT_PARENT": str(self.home),
               preload.PATHS: "\n".join(map(str, [self.folder, *self.others]))}
        done = subprocess.run(command, env={**env, **preload.variables(env), **variables},
                              cwd=self.work, capture_output=True, text=True, timeout=300,
                              check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def python(self, code, python=(sys.executable, "-S"), **variables):
        return self.run(*python, "-c", PRELUDE + textwrap.dedent(code), **variables)
