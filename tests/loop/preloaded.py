"""Runs scripts in forks of one process that has imported the frameworks, which takes many seconds.

usage: preloaded.py serve SOCKET MODULE...
       preloaded.py SOCKET SCRIPT ARGUMENT...      stands in for `python3 SCRIPT ...`
"""
import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import threading


def pass_on(link, number):
    with contextlib.suppress(OSError):      # the script has just ended
        link.send(bytes([number]))


def stand_in(path, *words):
    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link.connect(path)
    socket.send_fds(link, [json.dumps([words, os.getcwd(), dict(os.environ)]).encode()], [0, 1, 2])
    passed = ()
    if os.environ.get("TEST_PASS_SIGNALS"):     # the last one is viaduct.ending.END_SIGNAL
        passed = signal.SIGTERM, signal.SIGINT, signal.SIGRTMIN + 6
    for each in passed:
        signal.signal(each, lambda number, _: pass_on(link, number))
    code = int(link.recv(16))
    if -code in passed:
        signal.signal(-code, signal.SIG_DFL)
    if code < 0:
        os.kill(os.getpid(), -code)
    os._exit(code)


def run_script(words, folder, environment):
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = words
    sys.path[:1] = [os.path.dirname(os.path.abspath(words[0])),
                    *filter(None, environment.get("PYTHONPATH", "").split(":"))]
    sys.stdout.reconfigure(line_buffering=True)     # a kill must not lose lines
    sys.modules["torch"].default_generator.seed()   # no two interpreters have the same seeds
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if environment.get("TEST_SITECUSTOMIZE"):       # as a fresh interpreter does
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")
    code = 0
    try:
        runpy.run_path(words[0], run_name="__main__")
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


def attend(link):
    """The script and its stand-in end together."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request, files, *_ = socket.recv_fds(link, 1 << 20, 3)
    for number, file in enumerate(files):
        os.dup2(file, number)
    child = os.fork()
    if not child:
        link.close()
        try:
            run_script(*json.loads(request))
        finally:
            os._exit(1)     # an error of our own is no success of the script
    reaping = threading.Lock()      # no kill once the child's number may be another's
    threading.Thread(target=signal_child, args=(link, child, reaping), daemon=True).start()
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    reaping.acquire()
    link.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def signal_child(link, child, reaping):
    while number := link.recv(1):
        with reaping:
            os.kill(child, number[0])
    with reaping:
        os.kill(child, signal.SIGKILL)


def reap(*_signal):
    """Only the CPU time of a child that was waited for counts as the test's."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def serve(path, *modules):
    for name in modules:
        importlib.import_module(name)
    gc.freeze()     # a collection would copy the pages of these objects in each fork
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    signal.signal(signal.SIGCHLD, reap)
    print("ready", flush=True)
    while True:
        link, _ = listener.accept()
        if not os.fork():
            try:
                attend(link)
            finally:
                os._exit(0)
        link.close()


if sys.argv[1] == "serve":
    serve(*sys.argv[2:])
else:
    stand_in(*sys.argv[1:])
