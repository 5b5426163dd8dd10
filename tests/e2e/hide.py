"""Hides a system folder from a test, wherever the clone lies."""
import shlex
from pathlib import Path

from harness import ROOT


def hide(folder, options="rw", keep=()):
    """Shell commands that mount an empty tmpfs on the folder, for use in a mount namespace.

    The clone and the paths in `keep` stay visible if they are below that folder.
    """
    below = [shlex.quote(str(path)) for path in (Path(p).resolve() for p in (ROOT, *keep))
             if path.is_relative_to(Path(folder).resolve())]
    # An open descriptor still leads to a folder that a mount has covered.
    kept = list(enumerate(below, 5))
    return " && ".join([
        *(f"exec {fd}<{path}" for fd, path in kept),
        f"mount -t tmpfs -o {options} tmpfs {folder}",
        *(f"mkdir -p {path} && mount -c --rbind /proc/self/fd/{fd} {path} && exec {fd}<&-"
          for fd, path in kept)]) + " || exit 99"
