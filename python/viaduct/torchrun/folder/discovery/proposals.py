"""Derives checkpoint.folder and worker.resume_args from the files of one save. No torch.

The proposed folder is the outermost one that holds only files of this start, unless an argument
names a folder below it. For `runs/0931/last.pt` that is `runs`, so a name that changes at each
start does no harm.
"""
from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from ....common.process_status import own_status
from ..files import names
from .strays import OPTIMIZER, WEIGHTS, Saved

ENTRIES_MAX, SOURCES_MAX = 4096, 200
RUNS = "runs"       # the default place of run directories, which the folder must not contain
OPTION_MEANS = ", with the program's option for a resume in place of OPTION"
_TIME = re.compile(r"20\d\d[-_.]?[01]\d[-_.]?[0-3]\d|\d\d[-_:]\d\d[-_:]\d\d|\d{10}")
_COUNTER = re.compile(r"(\d+|.*(checkpoint|ckpt|step|epoch|iter|iteration|update|version|run)s?"
                      r"[-_=+.]?\d+)(?![a-z0-9]).*", re.IGNORECASE)
_OPTION = re.compile(r"""add_argument\(\s*(?:["']-\w["'],\s*)?["'](--(?:auto[-_])?resume"""
                     r"""(?:[-_](?:from|path|ckpt|checkpoint))*|--ckpt[-_]path)["']([^)]*)""")


class Proposal(NamedTuple):
    """The settings proposed for a save. Paths inside the working folder are relative to it."""

    save: str
    folder: str
    pattern: str    # matches the later saves too
    resume_args: Sequence[str] = ()     # none: the program's option is not known
    has_optimizer: bool = True
    is_last: bool = False       # the program has made no step after it

    def folder_line(self) -> str:
        return f"folder: {_quoted(self.folder)}"

    def args_line(self) -> str:
        words = self.resume_args or ["OPTION", self.pattern]
        return f"resume_args: [{', '.join(map(_quoted, words))}]"


def _quoted(word: str) -> str:
    """Quotes a word if need be, so that the spec's loader gives the same word back."""
    is_plain = re.fullmatch(r"[A-Za-z./-][\w./=-]*", word, re.ASCII) and word != "null"
    return word if is_plain else json.dumps(word, ensure_ascii=False).replace("$", "$$")


class Start(NamedTuple):
    working: Path       # the real path of the folder in which the program began
    began_ns: int
    args: Sequence[str]

    def named(self) -> set[Path]:
        return {Path(os.path.realpath(self.working / word.rpartition("=")[2]))
                for word in self.args if not word.endswith("=")}


def own_start(working: str) -> Start:
    ticks = own_status().began_ticks
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return Start(Path(os.path.realpath(working)), time.time_ns() - int(age_s * 1e9), sys.argv[1:])


def _files_below(folder: Path) -> Iterator[Path]:
    for above, _, own in os.walk(folder):
        yield from (Path(above, name) for name in own)


def _is_new(path: Path, start: Start) -> bool:
    with contextlib.suppress(OSError):
        return path.lstat().st_ctime_ns >= start.began_ns
    return True


def _is_own(folder: Path, start: Start) -> bool:
    """Returns whether this start has written all files there, but for those like .gitkeep."""
    if start.working.is_relative_to(folder) or folder == start.working / RUNS or (
            len(folder.parts) < 3 or os.path.ismount(folder)):
        return False
    return all(count < ENTRIES_MAX and (path.name.startswith(".") or _is_new(path, start))
               for count, path in enumerate(_files_below(folder)))


def _varies(path: Path, named: Collection[Path]) -> bool:
    """Returns whether another save or another start would use another name."""
    if path in named:
        return False
    stem = path.name.rstrip("0123456789-_")     # train2 follows train
    return bool(_TIME.search(path.name) or _COUNTER.fullmatch(path.name)) or (
        bool(stem) and stem != path.name and path.with_name(stem).is_dir())


def folder_of(files: Sequence[Path], start: Start) -> Path:
    """Returns the outermost folder of this start, but none that an argument divides further.

    It then holds the program's logs too, and a level whose name changes in a way unknown here.
    """
    folder, named = Path(os.path.commonpath([each.parent for each in files])), start.named()
    while folder not in named and not start.working.is_relative_to(folder) and (
            _varies(folder, named) or _is_own(folder.parent, start)):
        folder = folder.parent
    return folder


def _newest_name(file: Path, start: Start) -> Path:
    """Returns the name of this save that is always new: a copy or link `last`, but not `best`."""
    twins = [file]
    with contextlib.suppress(OSError):
        twins += [each for each in itertools.islice(file.parent.iterdir(), ENTRIES_MAX)
                  if each.is_file() and each.suffix == file.suffix and _is_new(each, start)
                  and each.stat().st_size == file.stat().st_size]
    return max(twins, key=lambda each: (bool(re.search("last|latest", each.name)),
                                        "best" not in each.name))


def _pattern(save: Path, folder: Path) -> Path:
    parts = ("*" if _TIME.search(part) and not names.holds_state(part)
             else re.sub(r"\d+([-_:.]\d+)*", "*", re.sub(r"[][?]", "?", part))
             for part in save.relative_to(folder).parts)
    return folder.joinpath(*parts)


def _sources() -> Iterator[str]:
    """Yields the text of the script, and of the modules that it has loaded from beside it."""
    if not (script := getattr(sys.modules.get("__main__"), "__file__", None)):
        return
    home = os.path.dirname(os.path.abspath(script)) + "/"
    paths = [path for module in list(sys.modules.values())
             if isinstance(path := getattr(module, "__dict__", {}).get("__file__"), str)
             and path.startswith(home) and "-packages/" not in path[len(home):]]
    for path in [script, *paths][:SOURCES_MAX]:
        with contextlib.suppress(OSError):
            yield Path(path).read_text(errors="replace")


def resume_args(sources: Iterator[str], pattern: str) -> list[str]:
    for source in sources:
        if found := sorted(_OPTION.findall(source), key=lambda each: "resume" not in each[0]):
            option, declaration = found[0]
            return [option] if "store_true" in declaration else [option, pattern]
    return []


def holds_optimizer(saved: Sequence[Saved]) -> bool:
    """Returns whether a save may hold an optimizer. A distributed checkpoint does not show it."""
    return any(OPTIMIZER in each.kinds or names.has_own_marker(each.path.name) for each in saved)


def _for_resume(saved: Sequence[Saved]) -> list[Path]:
    """Returns the paths for a resume, without exports.

    Those are weights beside a whole save, or far from the optimizer's state.
    """
    if whole := [each.path for each in saved if len(each.kinds) > 1]:
        return [min(reversed(whole), key=lambda each: "best" in each.name)]
    homes = {each.path.parent for each in saved if OPTIMIZER in each.kinds}
    near = [each for each in saved if any(map(each.path.is_relative_to, homes))]
    return sorted({each.path for each in (
        near if any(WEIGHTS in each.kinds for each in near) else saved)})


def propose(saved: Sequence[Saved], start: Start, copy: str = "") -> Proposal:
    """Proposes the folder and the resume arguments for a save.

    saved: the files that rank 0 has written between two steps, under their present names.
    copy: what a rehearsal without overlays has put before the user's paths.
    """
    def shown(path: Path) -> str:
        if path.is_relative_to(start.working):
            return str(path.relative_to(start.working))
        return str(path).removeprefix(copy)

    paths = _for_resume(saved)
    folder = folder_of(paths, start)
    is_one_file = len(paths) == 1 and not names.has_own_marker(paths[0].name)
    save = _newest_name(paths[0], start) if is_one_file else Path(
        os.path.commonpath([each.parent for each in paths]))
    pattern = shown(_pattern(save, folder))
    return Proposal(shown(save), shown(folder), pattern, resume_args(_sources(), pattern),
                    holds_optimizer(saved))
