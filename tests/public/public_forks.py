"""Saves most processes of a trial the imports of their program.

The first command of rank 0 under Viaduct is no fork, so there the hook comes before all imports.
"""
from __future__ import annotations

import contextlib
import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import harness
from loop import forks
from public_trial import Trial

COMMAND = """#!/bin/sh
export PYTHON_EXEC={python} TEST_PASS_SIGNALS=1
[ "$VIADUCT_SITE $RANK $TORCHELASTIC_RESTART_COUNT" != "a 0 0" ] || exec {fresh} "$@"
exec {forked} "$@"
"""
# The hook reads the name of the command.
TRL = """import os, runpy, sys
del sys.argv[0], sys.modules["sitecustomize"]
import sitecustomize
os.environ["TEST_SITECUSTOMIZE"] = "1"
runpy.run_path(sys.argv[0], run_name="__main__")"""


@contextlib.contextmanager
def forking(trial: Trial, modules: tuple[str, ...]) -> Iterator[tuple[Path, ...]]:
    """The `commands` of a Trial."""
    if harness.FULL or not modules:
        yield ()
        return
    folder, trl = trial.inputs / "bin", str(Path(sys.executable).with_name("trl"))
    folder.mkdir()
    with contextlib.ExitStack() as stack:
        # No other test has these variables, so the server is not shared.
        with mock.patch.dict(os.environ, trial.environment(), TEST_FORKS=""):
            python = stack.enter_context(forks.python(*modules))
        for name, fresh, forked in (
                ("python3", sys.executable, [python]),
                ("trl", trl, ["env", "-u", "TEST_SITECUSTOMIZE", python, "-c", TRL, trl])):
            (folder / name).write_text(COMMAND.format(
                fresh=shlex.quote(fresh), python=shlex.quote(python), forked=shlex.join(forked)))
            (folder / name).chmod(0o755)
        yield (folder,)
