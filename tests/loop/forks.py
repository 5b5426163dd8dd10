"""Saves a test the import of PyTorch in each run: its scripts are forks of preloaded.py.

The agent then sees a stand-in, which any signal kills, and has no spare process. So this is not for
tests of stops, signals, memory or namespaces.
"""
import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import harness

PRELOADED = Path(__file__).resolve().with_name("preloaded.py")
PYTHON = """#!/bin/sh
case "$1" in *.py) exec {python} -I -S {preloaded} {socket} "$@" ;; esac
exec {python} "$@"
"""


@contextlib.contextmanager
def server(*modules, **variables):
    """The path of a socket at which preloaded.py serves."""
    with tempfile.TemporaryDirectory() as folder, subprocess.Popen(
            [sys.executable, PRELOADED, "serve", f"{folder}/socket", *modules],
            stdout=subprocess.PIPE, text=True,
            env={**os.environ, "OMP_NUM_THREADS": "1", **variables}) as made:
        try:
            assert "ready\n" in made.stdout
            yield f"{folder}/socket"
        finally:
            made.kill()


@contextlib.contextmanager
def path(*modules):
    """A PATH whose python3 forks each script. With TEST_FULL it is the real interpreter."""
    usual = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    if harness.FULL:
        yield usual
        return
    with server("torch._dynamo", *modules) as socket:
        python = Path(socket).with_name("python3")
        python.write_text(PYTHON.format(python=shlex.quote(sys.executable),
                                        preloaded=shlex.quote(str(PRELOADED)),
                                        socket=shlex.quote(socket)))
        python.chmod(0o755)
        yield f"{python.parent}{os.pathsep}{usual}"
