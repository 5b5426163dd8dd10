"""What the tests of encryption share. Their oracle is the real `age`."""
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import harness


def new_key(path):
    subprocess.run(["age-keygen", "-o", path], check=True, capture_output=True)
    return path


def opened(path, key):
    """None: that key does not open it."""
    done = subprocess.run(["age", "-d", "-i", key, path], capture_output=True, check=False)
    return None if done.returncode else done.stdout


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def files_with(folder, *marks):
    return [path for path, data in contents(folder).items() if any(m in data for m in marks)]


def command(*words, code=0, **variables):
    """Returns what it printed."""
    done = harness.viaduct(*words, env=harness.environment(**variables))
    assert done.returncode == code, done.stderr
    return " ".join((done.stdout + done.stderr).split())


def path_with_age(folder, first):
    """A PATH whose age runs that line of shell first."""
    folder.mkdir()
    (folder / "age").write_text(f'#!/bin/sh\n{first}\nexec {shutil.which("age")} "$@"\n')
    (folder / "age").chmod(0o755)
    return f"{folder}{os.pathsep}{os.environ['PATH']}"


def keeping_drafts(watched, kept):
    """Each start of age links the files of that moment into `kept`, also the temporary ones."""
    folders = " ".join(shlex.quote(str(folder)) for folder in watched)
    to = shlex.quote(str(kept))
    return path_with_age(kept, f"cp -alf {folders} {to} 2>/dev/null")
