"""Imports a module, which may take many seconds, and runs scripts in its forks: see forks.py.

usage: fork_server.py OWNER_PID SOCKET MODULE

A fork can also become a server with one more module. A server ends with its owner or its socket.
"""
import atexit
import contextlib
import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
import threading
import traceback
import types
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


def run_script(words, folder, environment, group):
    if group:
        os.setpgid(0, group)
    os.chdir(folder)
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


def note_cpu_time(environment, text):
    """For tests/runner/job.py, since a fork does not descend from the test that asked for it."""
    with contextlib.suppress(KeyError, OSError), open(environment["TEST_FORK_TIMES"], "a") as file:
        file.write(f"{os.getpid()} {text}\n")


def attend(link, request):
    """The script and its stand-in end together."""
    child = os.fork()
    if not child:
        link.close()
        run_script(**request)
    note_cpu_time(request["environment"], "running")
    reaping = threading.Lock()      # no kill once the child's number may be another's
    threading.Thread(target=signal_child, args=(link, child, reaping), daemon=True).start()
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    reaping.acquire()
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    note_cpu_time(request["environment"], sum(os.times()[:4]))
    with contextlib.suppress(OSError):      # the stand-in was killed
        link.send(b"%d" % code)


def signal_child(link, child, reaping):
    while number := link.recv(1):
        with reaping:
            os.kill(child, number[0])
    with reaping:
        os.kill(child, signal.SIGKILL)


def answer(link):
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    data, streams, *_ = socket.recv_fds(link, 1 << 20, 3)
    request = marshal.loads(data)
    for number, stream in enumerate(streams):
        if "words" in request:
            os.dup2(stream, number)
        os.close(stream)
    if "words" in request:
        attend(link, request)
    else:
        serve(request["socket"], request["module"], link.close)


def serve(path, module, tell_ready):
    importlib.import_module(module)
    sys.stdout.flush()
    gc.freeze()     # a collection would copy the pages of these objects in each fork
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    tell_ready()
    while OWNER.exists() and os.path.exists(path):
        if not select.select([listener], [], [], 1)[0]:
            continue
        link, _ = listener.accept()
        if not os.fork():
            try:
                listener.close()
                answer(link)
            except BaseException:  # noqa: BLE001 (a fork never returns into the loop)
                traceback.print_exc()
            finally:
                os._exit(1)     # an error of our own is no success of the script
        link.close()


# The server outlives the test that started it, and is neither its child nor in its group.
if not os.fork():
    os.setpgid(0, 0)
    serve(*sys.argv[2:], lambda: os.dup2(2, 1))
os._exit(0)
