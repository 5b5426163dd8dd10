"""Which paths of a site are compared, and what a path of this site is called at another."""
from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Callable

from . import arguments

IGNORED, CACHE, INPUT = range(3)    # a difference gets nothing, a notice, or a stop
WORK, SCRIPT, PROGRAM, FOLDER, HOME = "work", "script", "program", "folder", "home"
Roots = Mapping[str, Sequence[str]]     # by a name that all sites use: as given, and without links
LINKS_AMONG = 200       # the entries of a folder that are searched for links

_SYSTEM = ("/proc", "/sys", "/dev", "/etc", "/usr", "/bin", "/sbin", "/lib", "/lib64", "/run",
           "/boot", "/snap", "/nix", "/var/cache", "/var/db", "/var/lib", "/var/log", "/var/run",
           "/var/spool", "/.singularity.d")
_TEMPORARY = ("/tmp", "/var/tmp", "/dev/shm")
# The variables and options by which users move such files.
_NAMES_CACHE = re.compile(r"CACHE|^(HF|TORCH|KERAS)_HOME$|^TMPDIR$|(?i:cache.?dir )")
_NAMES_SECRET = re.compile(r"credential|token(.?(file|path))?\b|secret|cert(?!ain)|key.?file"
                           r"|netrc", re.I)
# Python's, git's, a tracker's, credentials, and what compilers keep for one machine.
_NO_INPUT_FOLDER = re.compile(r"/(__pycache__|\.git|(site|dist)-packages|lib(64)?/python3[.\dt]*"
                              r"|[^/]*\.(egg|dist)-info|torchinductor_[^/]*|torch_extensions"
                              r"|wandb|\.?triton/cache|\.cache/(matplotlib|fontconfig|pip|uv))/")
_NO_INPUT_NAME = re.compile(r"\.env(\..*)?|\.netrc|\.git|pyvenv\.cfg|\.viaduct-.*|token")


def above(path: str) -> Iterator[str]:
    """Yields an absolute path and its ancestors, without the root."""
    while len(path) > 1:
        yield path
        path = path.rpartition("/")[0]


def _forms(path: str) -> list[str]:
    path = os.path.expanduser(path)
    return list(dict.fromkeys([os.path.abspath(path), os.path.realpath(path)]))


@functools.lru_cache(4096)
def real_folder(folder: str) -> str:
    return os.path.realpath(folder)


def _links(folder: str, depth: int) -> Iterator[str]:
    """Yields the links to folders near the top, such as `data`. A program may resolve them."""
    with contextlib.suppress(OSError), os.scandir(folder) as listing:
        for entry in itertools.islice(listing, LINKS_AMONG):
            if entry.name.startswith(".") or not entry.is_dir():
                continue
            if entry.is_symlink():
                yield entry.path
            elif depth > 1:
                yield from _links(entry.path, depth - 1)


class Places:
    def __init__(self, argv: Sequence[str], saves: str | None, local: Sequence[str],
                 environ: Mapping[str, str], own_folders: Sequence[str] = ()) -> None:
        """Finds the roots, and the kind of each folder.

        saves: checkpoint.folder. local: worker.local. own_folders: those of Viaduct.
        """
        self.work, self._home = os.getcwd(), os.path.expanduser("~")
        self._saves = set(_forms(saves) if saves else ())
        self.values = arguments.values(argv, os.path.exists)
        named = {**environ, **self.values}
        self._left_out = self._saves.union(*map(_forms, filter(None, local)), *(
            _forms(value) for name, value in named.items()
            if _NAMES_SECRET.search(name) and os.path.isfile(value)))
        self.path_values = {name for name, value in self.values.items() if self._is_path(value)}
        given = {f"argument {name}": _forms(re.sub(r"/[^/]*[*{%].*", "", self.values[name]))
                 for name in sorted(self.path_values)
                 if os.path.isdir(os.path.dirname(self.values[name].partition("*")[0]).rstrip("/")
                                  or ".")}
        program = argv[arguments.script_index(argv)]
        own = {WORK: [self.work]}
        if program.endswith((".py", ".sh")):
            own.update({SCRIPT: _forms(os.path.dirname(program)), PROGRAM: _forms(program)})
        imports = {f"imports {os.path.basename(os.path.abspath(path))}": _forms(path)
                   for path in environ.get("PYTHONPATH", "").split(os.pathsep) if path}
        self.roots: Roots = {**imports, **given, **own, HOME: _forms("~"),
                             **({FOLDER: _forms(saves)} if saves else {})}
        caches = [value for name, value in named.items()
                  if _NAMES_CACHE.search(name) and (os.path.isabs(value) or os.path.isdir(value))]
        self._zones: dict[str, int] = {}
        for kind, paths in (    # a later row wins for the same folder
                (INPUT, [path for forms in given.values() for path in forms]),
                (IGNORED, [*_SYSTEM, *own_folders, os.path.dirname(os.__file__),
                           os.path.dirname(sys.modules["viaduct"].__file__ or "")]),
                (CACHE, [*_TEMPORARY, *caches]),
                (INPUT, [path for forms in own.values() for path in forms])):
            self._zones.update({form: kind for path in paths for form in _forms(path)})
        self._own = {path for forms in own.values() for path in forms}
        self._kind_of_folder = functools.lru_cache(4096)(self._kind)
        self._links = {os.path.realpath(path): path for path in _links(self.work, 2)}
        self._names: dict[str, list[str]] = {}
        for name, forms in self.roots.items():
            for path in forms:
                self._names.setdefault(path, []).append(name)

    def _is_path(self, word: str) -> bool:
        """Returns whether a word is a path. `org/model` is none, unless there is such a folder."""
        return bool(word) and (
            word.startswith(("/", "./", "../", "~/")) or "://" in word or os.path.lexists(word)
            or os.path.isdir(os.path.dirname(word.partition("*")[0]))
            or not self._left_out.isdisjoint(above(os.path.abspath(word))))

    def _kind(self, path: str) -> int:
        if not self._left_out.isdisjoint(above(path)) or _NO_INPUT_FOLDER.search(f"{path}/"):
            return IGNORED
        for each in above(path):
            folder, _, name = each.rpartition("/")
            if each in self._own:
                break
            if name == ".cache":
                return CACHE
            if folder == self._home and name.startswith("."):   # settings and credentials
                return self._zones.get(each, IGNORED)
            if self._zones.get(each, INPUT) != INPUT:
                return self._zones[each]
            if each in self._zones and "/.cache/" not in each:
                break
        return INPUT

    def kind(self, path: str) -> int:
        folder, _, name = path.rpartition("/")
        if _NO_INPUT_NAME.fullmatch(name):
            return IGNORED
        if path in self._zones or path in self._left_out or folder == self._home:
            return self._kind(path)
        return self._kind_of_folder(folder)

    def true_kind(self, path: str) -> int:
        """Is a slower kind() that follows links, and knows installed software by its folders."""
        real = os.path.realpath(path)
        if not self._left_out.isdisjoint(above(real)):
            return IGNORED
        for folder in above(path):
            if folder in self._own or folder == self._home or folder in self._zones:
                break
            marks = [os.path.exists(f"{folder}/{name}")
                     for name in ("pyvenv.cfg", "conda-meta", "bin", "include")]
            if any(marks[:2]) or all(marks[2:]):
                return IGNORED
        return min(self.kind(path), CACHE if "/.cache/" in real else INPUT)

    def has_common_order(self, folder: str) -> bool:
        return self._kind(folder) != IGNORED or not self._saves.isdisjoint(above(folder))

    def shown(self, path: str) -> str:
        return path.removeprefix(f"{self.work}/")

    def is_root(self, path: str) -> bool:
        """Returns whether its counterpart may lie elsewhere than those of its neighbours."""
        return path in self._names or path in self._links

    def is_searched(self, folder: str) -> bool:
        """Returns whether Python lists that folder to find modules."""
        return any(name in (WORK, SCRIPT) or name.startswith("imports ")
                   for name in self._names.get(folder, ())) or (
                       os.path.exists(f"{folder}/__init__.py"))

    def at(self, roots: Roots, path: str, is_relative: bool) -> list[str]:
        """Returns the paths that the same program would use at a site with those roots.

        There can be several, as when only this site has its script in its working folder. Then
        the best ones come first, and an empty text separates them from the others.
        """
        best, others = list[str](), [path] * (not is_relative)
        for each in above(path):
            names = [name for name in self._names.get(each, ()) if name in roots]
            if is_relative and SCRIPT in names and WORK in names:
                names.remove(SCRIPT)
            if names == [HOME] and is_relative:
                continue
            if names:
                best = [roots[name][0] + path[len(each):] for name in names]
                break
            if each in self._links and not path.startswith(f"{self.work}/"):
                link = self._links[each].removeprefix(self.work)
                best, others = [roots[WORK][0] + link + path[len(each):]], [path]
                break
        else:
            for name in [WORK] if is_relative else [SCRIPT, WORK]:
                if name in roots and name in self.roots:
                    rest = os.path.relpath(path, self.roots[name][0])
                    if is_relative or not rest.startswith("../../../"):
                        others.append(os.path.normpath(f"{roots[name][0]}/{rest}"))
        return [*dict.fromkeys(best), "", *dict.fromkeys(p for p in others if p not in best)]


def existing(paths: Sequence[str], exists: Callable[[str], bool]) -> list[str]:
    """Returns all best paths of Places.at() that exist, or else the first other one that does."""
    gap = paths.index("")
    return [*filter(exists, paths[:gap])] or [*filter(exists, paths[gap + 1:])][:1]
