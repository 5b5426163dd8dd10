"""Where export.script is at a joined site, which gets it with the program. No torch."""
from __future__ import annotations

from pathlib import Path


def has_received(program: str, *runs: str) -> bool:
    """Returns whether this site has got its program from one of these runs (run/join/enrol.c)."""
    return any(Path(program).resolve().is_relative_to(Path(run, "script").resolve())
               for run in runs)


def find(script: str, program: str, *runs: str) -> str:
    """Returns the copy from the first of these runs that has sent one, or else the spec's path.

    A copy lies below the program's folder, whose place at the first site is not known here.
    """
    parts = [part for part in Path(script).parts if part not in ("/", "..")]
    copies = (Path(run, "script", *parts[at:]) for run in runs for at in range(len(parts)))
    return next((str(path) for path in copies if path.is_file() and has_received(program, *runs)),
                script)
