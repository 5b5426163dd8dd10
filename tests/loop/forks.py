"""Saves a test the import of PyTorch in each run: its scripts are forks of fork_server.py.

The agent then sees a stand-in (preloaded.py), which any signal kills, and has no spare process.
So this is not for tests of a script's own signal handlers, memory or namespaces. Only with
$TEST_ENTER_MOUNTS, a fork has the mounts of its stand-in.

All programs of a runner share the servers, in the folder $TEST_FORKS. Each environment has its own,
because imports read variables.

usage: forks.py MODULE,... ARGUMENT...      `python3 ARGUMENT...` as a fork in this process group
"""
import contextlib
import fcntl
import hashlib
import os
import runpy
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

FULL = bool(os.environ.get("TEST_FULL"))
PRELOADED = Path(__file__).resolve().with_name("preloaded.py")
CLIENT = runpy.run_path(str(PRELOADED))
# A fork cannot load it later. It does nothing until a run gives the fork its variables.
FOLDER_LIBRARY = PRELOADED.parents[2] / "build/release/plugins/viaduct-preload.so"
# These differ between tests, and no import reads them.
UNREAD_NAMES = ("_", "OLDPWD", "PWD", "SHLVL", "TEST_FORK_TIMES", "VIADUCT_EXPORT_TRIAL",
                "VIADUCT_SPARE", "GOGC", "TEST_ENTER_MOUNTS", "TEST_PASS_SIGNALS",
                "TEST_SITECUSTOMIZE")
UNREAD_PREFIXES = ("PYTEST_", "RCLONE_")
PYTHON = """#!/bin/sh
if [ "$1" = -u ]; then first=$2; else first=$1; fi
case "$first" in {forked}) exec {python} -I -S {preloaded} {socket} "$@" ;; esac
exec {python} "$@"
"""


def inherited(environment):
    """What a server takes over from the process that starts it."""
    return [sorted({**environment, "PATH": ""}.items()), os.getuid(), os.getsid(0),
            sorted(os.sched_getaffinity(0)), sorted(Path(sys.prefix).glob("complete-*")),
            [os.readlink(f"/proc/self/ns/{name}") for name in ("mnt", "net", "pid", "uts")]]


def started(folder, owner, modules, environment):
    """The socket of a server. A new one is a fork of the server that lacks the last module."""
    name = hashlib.sha256(repr([modules, inherited(environment)]).encode()).hexdigest()[:16]
    socket, log = f"{folder}/{name}", Path(folder, "log")
    with open(f"{socket}.lock", "w") as lock, log.open("a") as errors:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if os.path.exists(socket):
            return socket
        # Both ways end once the server listens, or has failed.
        if len(modules) > 1:
            parent = started(folder, owner, modules[:-1], environment)
            with contextlib.closing(
                    CLIENT["ask"](parent, socket=socket, module=modules[-1])) as link:
                link.recv(1)
        else:
            link = Path(f"{socket}.so")     # the clone's path may have a space
            link.unlink(missing_ok=True)
            link.symlink_to(FOLDER_LIBRARY)
            subprocess.run(
                [sys.executable, PRELOADED.with_name("fork_server.py"), owner, socket, *modules],
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, check=False,
                env={**environment, "LD_PRELOAD": f"{environment.get('LD_PRELOAD', '')} {link}"})
    assert os.path.exists(socket), f"no server with {modules}: {log.read_text()[-4000:]}"
    return socket


@contextlib.contextmanager
def server(*modules, **variables):
    """The path of a socket for preloaded.py. Its scripts have imported these modules."""
    environment = {name: value for name, value in os.environ.items()
                   if name not in UNREAD_NAMES and not name.startswith(UNREAD_PREFIXES)}
    environment.update({"OMP_NUM_THREADS": "1", **variables})
    if modules[0].startswith(("transformers.", "lightning")):    # they import it anyway
        modules = "torch._dynamo", *modules
    modules = tuple(dict.fromkeys(modules))
    owner, _, shared = os.environ.get("TEST_FORKS", "").partition(":")
    if os.access(shared, os.W_OK):
        yield started(shared, owner, modules, environment)
    else:
        with tempfile.TemporaryDirectory() as folder:
            yield started(folder, str(os.getpid()), modules, environment)


@contextlib.contextmanager
def python(*modules, forked="*.py|-m|-c"):
    """The path of a python3 that forks what it runs. With TEST_FULL it is the real interpreter."""
    if FULL:
        yield sys.executable
        return
    with server("torch._dynamo", *modules) as socket, tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "python3")
        program.write_text(PYTHON.format(python=shlex.quote(sys.executable), forked=forked,
                                         preloaded=shlex.quote(str(PRELOADED)),
                                         socket=shlex.quote(socket)))
        program.chmod(0o755)
        yield str(program)


@contextlib.contextmanager
def path(*modules):
    """A PATH whose python3 forks each script. With TEST_FULL it is the real interpreter."""
    with python(*modules, forked="*.py") as program:
        folders = dict.fromkeys(map(os.path.dirname, (program, sys.executable)))
        yield os.pathsep.join([*folders, os.environ["PATH"]])


if __name__ == "__main__":
    with server(*sys.argv[1].split(",")) as found:
        CLIENT["stand_in"](found, *sys.argv[2:], group=os.getpgrp())
