"""Leads a site's processes into its own view of the user's folders. No torch.

cli/rehearsal/rehearse_views.c makes the views. With an overlay, the paths stay as they are.
"""
from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from ...common.rehearsal.files import read_json
from ...common.rehearsal.orders import Refusal
from . import files

_PATH = re.compile(r"(?:^|(?<=[=:,{]))/[^:,}]*")


class View(NamedTuple):
    pid: int                # has the overlays in its namespace
    copy: str               # without overlays: COPY/PATH stands for PATH
    folders: list[str]      # real paths
    saves: str              # the real path of checkpoint.folder; "": the spec has none
    working: str
    variables: list[str]    # the names in worker.env
    named: Sequence[str] = ()       # real paths from the spec, and of links in the working folder

    def protects(self, path: str) -> bool:
        return any(map(Path(os.path.realpath(path)).is_relative_to, self.folders))

    def from_outside(self, path: str) -> Path:
        """Finds a real path of the view for a process that has not entered it."""
        return Path((self.copy or f"/proc/{self.pid}/root") + path)

    def moved(self, text: str) -> str:
        """Points the absolute paths in an argument or a variable to the copy."""
        def move(path: re.Match[str]) -> str:
            if not self.protects(path[0]):
                return path[0]
            return self.copy + os.path.realpath(path[0]) + "/" * path[0].endswith("/")
        return _PATH.sub(move, text) if self.copy else text

    def enter(self) -> None:
        """Enters the view, which only a process without threads can do."""
        for kind in () if self.copy else ("user", "mnt"):
            if not os.path.samefile(f"/proc/{self.pid}/ns/{kind}", f"/proc/self/ns/{kind}"):
                with open(f"/proc/{self.pid}/ns/{kind}", "rb") as namespace:
                    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                        raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
        os.chdir(self.copy + self.working)
        os.environ.update({name: self.moved(os.environ[name]) for name in self.variables
                           if name in os.environ and name != "PYTHONPATH"}, PWD=os.getcwd())


def own_view() -> View:
    views = read_json(files.leg_folder() / files.VIEWS)
    return View(*views.get(os.environ.get("VIADUCT_SITE"), next(iter(views.values()))))


def enter_as_parent(argv: Sequence[str]) -> list[str]:
    """Enters the view of this rank's site, and returns the program's command there."""
    view, settings = own_view(), json.loads(os.environ["VIADUCT_LOOP"])
    view.enter()
    spec = settings["torchrun"]
    spec.update(folder=view.moved(spec["folder"]),
                resume_args=list(map(view.moved, spec["resume_args"])))
    os.environ["VIADUCT_LOOP"] = json.dumps(settings)
    return list(map(view.moved, argv))


def prepare(view: View, folder: str, words: Sequence[str]) -> bool:
    """Makes the view that of a new run, and returns whether that has hidden any files.

    folder: checkpoint.folder as the spec has it. words: the command, and worker.env.
    """
    if not view.saves:
        return False
    if not view.copy:
        return _hide_earlier_saves(view, words)
    saves = view.from_outside(view.saves)
    is_told = not os.path.isabs(folder) or any(
        saves.is_relative_to(path) for word in words for path in _PATH.findall(view.moved(word))
        if path.startswith(view.copy))
    if not is_told or (view.from_outside(view.working) / view.moved(folder)).resolve() != saves:
        raise Refusal(
            f"the program would save into {view.saves} itself, because no overlay is possible here."
            " Give it the absolute path of that folder in worker.args and in checkpoint.folder, "
            "or let it save below the working folder")
    if saves.exists() and not os.path.exists(view.saves):
        saves.rmdir()
    for beside in saves.parent.glob("*"):       # what an earlier run has left there
        if beside.is_symlink() and re.search(r"\.viaduct|\.set-aside$", beside.name):
            beside.unlink()
    return False


def _hide_earlier_saves(view: View, words: Iterable[str]) -> bool:
    """Empties the folder in the overlay, or a program that resumes by itself would use them."""
    saves = view.from_outside(view.saves)
    if not saves.is_dir() or Path(view.working).is_relative_to(view.saves):
        return False
    if saves.stat().st_dev == os.stat(view.saves).st_dev:
        raise Refusal(f"{view.saves} has no overlay")
    named = [Path(os.path.realpath(os.path.join(view.working, word.rpartition("=")[2])))
             for word in words]
    hidden = [path for path in saves.iterdir() if path.suffix != ".py" and not any(
        each.is_relative_to(Path(view.saves, path.name)) for each in named)]
    try:
        for path in hidden:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    except OSError as why:
        raise Refusal(f"cannot hide the files in {view.saves} from the program: {why.strerror}."
                      " Name a new folder in checkpoint.folder and in its arguments") from None
    return bool(hidden)
