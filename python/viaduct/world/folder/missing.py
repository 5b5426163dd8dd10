"""Explains an exception about a file that only another site has."""
from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import sys
from types import TracebackType

from ...common.messages.mail import ANYONE, Mail, WorldLost
from ...common.messages.place import Place
from .. import channel
from . import entries

KEY = b"folder-missing"
PATHS_MAX, PATH_CHARS_MAX = 32, 1024
ANSWER_S = 10
# Native code and Hugging Face raise other types than FileNotFoundError.
_SAYS_MISSING = re.compile(r"no such file|not exist|n't exist|not found|no file"
                           r"|(not|n't|unable to) (find|load|open)"
                           r"|not a (valid|local|dir)|not appear|repo[ _]id", re.I)


def named_paths(error: BaseException | None) -> list[str]:
    """That the exception, or one of its causes, says are missing."""
    found: list[str] = []
    for _ in range(8):
        if error is None:
            break
        if isinstance(error, FileNotFoundError) and isinstance(error.filename, (str, os.PathLike)):
            found.append(os.fspath(error.filename))
        elif isinstance(error, FileNotFoundError) or _SAYS_MISSING.search(str(error)):
            words = re.findall(r"""[^\s'"`,;:()\[\]]+""", str(error)[:4096])
            found += [word.rstrip(".") for word in words if re.search(r"/|\.\w", word)]
            found += re.findall(r"""(?:^|['"]|: |directory | at | in )([\w-]+)"""
                                r"""(?=['"]| does | is |\.?$)""", str(error)[:4096])
        error = error.__cause__
    return [os.path.abspath(path) for path in dict.fromkeys(found)
            if 0 < len(path) <= PATH_CHARS_MAX and not os.path.exists(path)][:PATHS_MAX]


def install() -> None:
    """In the program."""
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


def serve(mail: Mail) -> None:
    """In each site's first parent, until the start ends."""
    with contextlib.suppress(WorldLost):
        while True:
            if message := mail.take(ANYONE, KEY, 60):
                token, paths = entries.loads(message[1])
                mail.send([message[0]], KEY + token.encode(),
                          bytes(map(os.path.exists, paths[:PATHS_MAX])), True)


def cause(place: Place, mail: Mail, root: str, paths: list[str]) -> str:
    """In the program's parent. Empty: no other site has one of the paths either."""
    asked, token = [path.removeprefix(os.getcwd() + "/") for path in paths], secrets.token_hex(8)
    others = {place.ranks_of(i)[0]: site.name for i, site in enumerate(place.sites)
              if i != place.site}
    mail.send(list(others), KEY, json.dumps([token, asked]).encode())
    for rank, name in others.items():
        _, answer = mail.take(rank, KEY + token.encode(), ANSWER_S) or (rank, bytearray())
        for path, exists in zip(asked, answer):
            if exists:
                is_inside = root and f"{os.path.realpath(path)}/".startswith(f"{root}/")
                return (f"{place.describe(place.rank)} needs {path}, which only site {name} has: "
                        "the sites share no disk. " + (
                            "Call torch.distributed.barrier() after it is written and closed; that "
                            "delivers checkpoint.folder." if is_inside else
                            "Put it at each site, or into checkpoint.folder, which a barrier "
                            "delivers."))
    return ""
