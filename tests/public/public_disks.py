"""Gives each site a disk of its own, with the inputs, the programs, a home and temporary files.

The oracle's ranks use the disks of their later sites. So each site begins with the caches that an
earlier run has left there. A disk appears as /srv, because a difference below /tmp stops no run.
"""
from __future__ import annotations

import shlex
import shutil
from pathlib import Path

from public_inputs import write_inputs
from public_programs import HERE

INPUTS = Path("/srv/inputs")
# Without these variables, the libraries keep their caches and settings in the home folder.
ENTER = """#!/bin/sh
site=${{VIADUCT_SITE:-$([ "$RANK" = {last_rank} ] && echo b || echo a)}}
export HOME=/srv/home-$site TMPDIR=/srv/tmp
unset HF_HOME KERAS_HOME YOLO_CONFIG_DIR XDG_CACHE_HOME XDG_CONFIG_HOME
exec unshare -rm sh -c 'mount --bind "$0/programs" "$1" && mount --bind "$0" /srv && shift &&
    exec "$@"' {folder}/"$site" {programs} "$@"
"""
PYTHON = """#!/bin/sh
case "$1 $2" in "-m viaduct.torchrun") exec {enter} {python} "$@" ;; esac
exec {python} "$@"
"""


def write_command(path: Path, text: str, **words: object) -> Path:
    path.write_text(text.format(**{name: shlex.quote(str(word)) for name, word in words.items()}))
    path.chmod(0o755)
    return path


def make_disks(folder: Path, ranks: int) -> Path:
    """Returns a command that runs its arguments on the disk of the rank's site."""
    for site in "ab":
        disk = folder / site
        write_inputs(disk / INPUTS.name)
        # The copies get new times, and so the sites get different files in __pycache__.
        shutil.copytree(HERE / "programs", disk / "programs", copy_function=shutil.copy,
                        ignore=shutil.ignore_patterns("__pycache__"))
        for made in "tmp", f"home-{site}/.config":
            (disk / made).mkdir(parents=True)
        (disk / INPUTS.name / "Ultralytics").rename(disk / f"home-{site}/.config/Ultralytics")
    return write_command(folder / "enter", ENTER, folder=folder, programs=HERE / "programs",
                         last_rank=ranks - 1)


def put_parents_on_disks(python: Path, enter: Path) -> None:
    """python: the python3 of a World."""
    write_command(python, PYTHON, enter=enter, python=python.rename(python.with_name("inner")))
