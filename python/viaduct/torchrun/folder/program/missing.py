"""Explains an exception about a file that only another site has."""
from __future__ import annotations

import contextlib
import itertools
import os
import re
import secrets
import sys
from pathlib import Path
from types import TracebackType

from ....common.messages.mail import ANYONE, Mail, WorldLost
from ....common.messages.place import Place
from ... import channel
from ..exchange import journal
from . import removals

KEY = b"folder-missing"
PATHS_MAX, PATH_CHARS_MAX = 32, 1024
ANSWER_S, TOKEN_BYTES = 10, 8
SCRIPT = "<script>"     # in a question: the folder of the site's script
NOT_SENT = ("This site runs a copy of the script, and that path was not sent with it. To run a "
            "whole checkout there, join with worker.program=FILE")
# Native code and Hugging Face raise other types than FileNotFoundError.
_SAYS_MISSING = re.compile(r"no such file|not exist|n't exist|not found|no file"
                           r"|(not|n't|unable to) (find|load|open)"
                           r"|not a (valid|local|dir)|not appear|repo[ _]id", re.I)


def _paths_in(error: BaseException | None) -> list[str]:
    found: list[str] = []
    for _ in range(8):
        if error is None:
            break
        if isinstance(error, FileNotFoundError) and isinstance(error.filename, (str, os.PathLike)):
            found.append(os.fspath(error.filename))
        elif module := re.search(r"No module named '([\w.]+)'", str(error)):
            stem = module[1].replace(".", "/")
            found += [f"{stem}.py", f"{stem}/__init__.py"]
        elif isinstance(error, FileNotFoundError) or _SAYS_MISSING.search(str(error)):
            words = re.findall(r"""[^\s'"`,;:()\[\]]+""", str(error)[:4096])
            found += [word.rstrip(".") for word in words if re.search(r"/|\.\w", word)]
            found += re.findall(r"""(?:^|['"]|: |directory | at | in )([\w-]+)"""
                                r"""(?=['"]| does | is |\.?$)""", str(error)[:4096])
        error = error.__cause__
    return [os.path.abspath(path) for path in dict.fromkeys(found)
            if 0 < len(path) <= PATH_CHARS_MAX and "\0" not in path]


def named_paths(error: BaseException | None) -> list[str]:
    """Returns the paths that the exception, or one of its causes, says are missing."""
    return [path for path in _paths_in(error) if not os.path.exists(path)][:PATHS_MAX]


def install() -> None:
    """Installs the program's exception hook, which names a file that only another site has."""
    earlier = sys.excepthook

    def explain(kind: type[BaseException], error: BaseException,
                trace: TracebackType | None) -> None:
        earlier(kind, error, trace)
        with contextlib.suppress(WorldLost, channel.Refused):
            paths = named_paths(error)
            if paths and (cause := channel.ask("missing", paths=paths)):
                print(f"viaduct: {cause}", file=sys.stderr, flush=True)
                channel.fail(cause)

    sys.excepthook = explain


def _below(path: str, folder: str) -> str:
    """Returns the rest of a path inside that folder, or nothing."""
    real = os.path.realpath(path)
    return real[len(folder) + 1:] or "." if folder and f"{real}/".startswith(f"{folder}/") else ""


def _script_folder() -> str:
    """Returns the script's folder. It runs in a parent, whose arguments are the program's."""
    return next((os.path.dirname(os.path.abspath(word)) for word in sys.argv[1:]
                 if word.endswith(".py")), os.getcwd())


def _in_copy(path: str) -> str:
    """Returns a path relative to a joined site's copy of the script, if it lies near that copy."""
    run, script = os.path.realpath(os.environ.get("VIADUCT_RUN", "/")), _script_folder()
    return os.path.relpath(path, script) if _below(script, run) and _below(path, run) else ""


def answer(question: bytes | bytearray) -> tuple[bytes, bytes]:
    """Returns the key of the answer, and whether this site has each path. Raises ValueError."""
    token, *paths = bytes(question).split(b"\0")
    if len(token) != 2 * TOKEN_BYTES or len(paths) > 2 * PATHS_MAX:
        raise ValueError("a question about missing files is damaged")
    return KEY + token, bytes(os.path.exists(path.replace(SCRIPT, _script_folder(), 1))
                              for path in map(os.fsdecode, paths))


def serve(mail: Mail) -> None:
    """Answers other sites' questions for paths, in a site's first parent, until the start ends."""
    with contextlib.suppress(WorldLost):
        while True:
            if message := mail.take(ANYONE, KEY, 60):
                with contextlib.suppress(ValueError):
                    mail.send([message[0]], *answer(message[1]), True)


def _find(place: Place, mail: Mail | None, paths: list[str]) -> tuple[str, str] | None:
    """Returns the first of these paths that another site has, and the name of that site."""
    others = {place.ranks_of(i)[0]: site.name for i, site in enumerate(place.sites)
              if i != place.site}
    if not (mail and others and paths):
        return None
    token = secrets.token_hex(TOKEN_BYTES).encode()
    asked = [f"{SCRIPT}/{_in_copy(path)}" if _in_copy(path) else _shown(path) for path in paths]
    mail.send(list(others), KEY, b"\0".join([token, *map(os.fsencode, asked)]))
    for rank, name in others.items():
        _, found = mail.take(rank, KEY + token, ANSWER_S) or (rank, bytearray())
        for path in itertools.compress(paths, found):
            return path, name
    return None


def _shown(path: str) -> str:
    return _in_copy(path) or path.removeprefix(os.getcwd() + "/")


def cause(place: Place, mail: Mail, root: str, paths: list[str]) -> str:
    """Names a path that only another site has, and that no restart brings. In a parent."""
    paths = [path for path in paths if not _below(path, root)][:PATHS_MAX]
    # A rank that writes a file needs only its folder.
    folders = [each for each in map(os.path.dirname, paths) if not os.path.exists(each)]
    if not (found := _find(place, mail, paths + folders)):
        return ""
    path, site = found
    return (f"{place.describe(place.rank)} needs {_shown(path)}, which only site {site} has: the "
            "sites share no disk. " + (NOT_SENT if _in_copy(path) else
                                       "Copy it to each site, or name it in worker.inputs if it "
                                       "is small. If the program makes it, choose a path inside "
                                       "checkpoint.folder, which all sites see") + ".")


def hint(place: Place, mail: Mail | None, root: str, error: str) -> str:
    """Explains a missing file for which cause() does not end the run. In a parent."""
    paths = _paths_in(RuntimeError(error))
    inside = [path for path in paths if _below(path, root)][:PATHS_MAX]
    if len(place.sites) > 1 and "No such file" in error and (
            any(map(os.path.exists, inside)) or _find(place, mail, inside)):
        return ("The file exists by now, so this rank may have looked too early. A closed file of "
                "checkpoint.folder reaches other sites with the next collective or send, or else "
                "within seconds")
    if len(place.sites) > 1 and "No such file" in error and inside and journal.has_had(
            Path(root), inside):
        return removals.HINT
    return NOT_SENT if any(_in_copy(path) and not os.path.exists(path) and path in error
                           for path in paths) else ""
