"""Imports a module, which may take many seconds, and runs scripts in its forks: see forks.py.

usage: fork_server.py OWNER_PID SOCKET MODULE

A fork can also become a server with one more module. A server ends with its owner or its socket.
"""
import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import io
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
import traceback
import types
import weakref
from pathlib import Path

OWNER = Path("/proc", sys.argv[1])


def interpret(words):
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(words[1], vars(main))  # noqa: S102 (as the interpreter does)
    else:
        sys.argv = words
        runpy.run_path(words[0], run_name="__main__")


def enter_mounts(pid):
    """The fork sees the files as that process does, such as through the overlay of a rehearsal."""
    for kind in ("user", "mnt"):
        if not os.path.samefile(f"/proc/{pid}/ns/{kind}", f"/proc/self/ns/{kind}"):
            with open(f"/proc/{pid}/ns/{kind}", "rb") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
    os.chdir(f"/proc/{pid}/cwd")


def run_script(words, folder, environment, group):
    if group:
        os.setpgid(0, group)
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    words = words[words[0] == "-u":]
    first = {"-m": folder, "-c": ""}.get(words[0], os.path.dirname(os.path.abspath(words[0])))
    sys.path[:1] = [first, *filter(None, environment.get("PYTHONPATH", "").split(":"))]
    sys.stdout.reconfigure(line_buffering=True)     # a kill must not lose lines
    if "torch" in sys.modules:                      # no two interpreters have the same seeds
        sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if environment.get("TEST_SITECUSTOMIZE"):       # as a fresh interpreter does
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")
    code = 0
    try:
        interpret(words)
    except SystemExit as end:
        code = end.code or 0
        if not isinstance(code, int):
            print(code, file=sys.stderr)
            code = 1
    except BaseException:  # noqa: BLE001 (as the interpreter does)
        sys.excepthook(*sys.exc_info())
        code = 1
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(code)


class Script:
    """A fork and the link to its stand-in. The two end together."""

    def __init__(self, pid, link, environment):
        self.pid, self.link, self._times = pid, link, environment.get("TEST_FORK_TIMES", os.devnull)
        self._note_cpu_time("running")

    def _note_cpu_time(self, text):
        """For tests/runner/job.py: a fork does not descend from the test that asked for it."""
        with contextlib.suppress(OSError), open(self._times, "a") as file:
            file.write(f"{self.pid} {text}\n")

    def ended(self, status, usage):
        self._note_cpu_time(usage.ru_utime + usage.ru_stime)
        with contextlib.suppress(OSError):      # the stand-in was killed
            self.link.send(b"%d" % os.waitstatus_to_exitcode(status))


class Server:
    """It attends to all its scripts itself, because each fork of so large a process is slow."""

    def __init__(self, path):
        self._path, self._scripts = path, {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(path)
        self._listener.listen()
        self._handlers = {self._listener: self._accept}     # by the file that they wait for

    def run(self):
        """Returns in each fork, with its request and link."""
        while self._scripts or (OWNER.exists() and os.path.exists(self._path)):
            for file in select.select(list(self._handlers), [], [], 1)[0]:
                if file in self._handlers and (asked := self._handlers[file](file)):
                    return asked
        os._exit(0)

    def _close(self, file):
        self._handlers.pop(file, None)
        file.close()

    def _accept(self, listener):
        self._handlers[listener.accept()[0]] = self._answer

    def _answer(self, link):
        data, streams, *_ = socket.recv_fds(link, 1 << 20, 3)
        if not data:
            self._close(link)
            return None
        request = marshal.loads(data)
        if not (pid := os.fork()):
            for file in self._handlers.keys() - {link}:
                file.close()
            for number, stream in enumerate(streams if "words" in request else ()):
                os.dup2(stream, number)
        for stream in streams:
            os.close(stream)
        if not pid:
            return request, link
        self._handlers[io.FileIO(os.pidfd_open(pid))] = functools.partial(self._reap, pid)
        if "words" in request:
            self._scripts[pid] = Script(pid, link, request["environment"])
            self._handlers[link] = functools.partial(self._pass_signal, pid)
        else:
            self._close(link)
        return None

    def _pass_signal(self, pid, link):
        number = link.recv(1)
        os.kill(pid, number[0] if number else signal.SIGKILL)
        if not number:
            self._close(link)

    def _reap(self, pid, watch):
        self._close(watch)
        _, status, usage = os.wait4(pid, 0)
        if script := self._scripts.pop(pid, None):
            script.ended(status, usage)
            self._close(script.link)


def serve(path, module, tell_ready):
    importlib.import_module(module)
    sys.stdout.flush()
    # These would unregister thousands of PyTorch's operators at the end of each script.
    for finalizer, entry in list(weakref.finalize._registry.items()):
        if getattr(entry.func, "__module__", "") == "torch.library":
            finalizer.atexit = False
    gc.freeze()     # a collection would copy the pages of these objects in each fork
    server = Server(path)
    tell_ready()
    return server.run()


def await_script():
    """A rehearsal compares the variables of a script's callers, so the server is none of them."""
    request, link = serve(*sys.argv[2:], lambda: os.dup2(2, 1))
    while "words" not in request:
        request, link = serve(request["socket"], request["module"], link.close)
    link.close()
    stand_in = request.pop("stand_in")
    if request["environment"].get("TEST_ENTER_MOUNTS"):
        enter_mounts(stand_in)
    else:
        os.chdir(request["folder"])
    return request


# The server outlives the test that started it, and is neither its child nor in its group.
if not os.fork():
    os.setpgid(0, 0)
    try:
        run_script(**await_script())
    except BaseException:  # noqa: BLE001 (as the interpreter does)
        traceback.print_exc()
    finally:
        os._exit(1)     # an error of our own is no success of the script
os._exit(0)
