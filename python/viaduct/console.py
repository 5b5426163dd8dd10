"""What the Python part of a command prints stays text, as text/console.h has it for the C part."""
from __future__ import annotations

import io
import re
import sys
from typing import TextIO

# The characters of text_plain() in lib/base/log.c. Surrogates stand for bytes that are not UTF-8.
_CONTROLS = re.compile("[\0-\x08\n-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"
                       "\ud800-\udfff]")
_COLOURS_AND_MOVES = re.compile(r"\x1b\[[0-9;]*[mAK]")


def plain(text: str) -> str:
    """Makes a name or another foreign text one line of plain text."""
    return _CONTROLS.sub(lambda found: "?" * len(found[0].encode(errors="replace")), text)


def say(text: str, file: TextIO | None = None) -> None:
    """Prints one line, by default to stderr. The error of a library may come with several."""
    print(plain(re.sub(r"\n\s*", " ", text.rstrip("\n"))), file=file or sys.stderr, flush=True)


def show_progress(text: str) -> None:
    """Replaces the open line of a terminal."""
    if sys.stderr.isatty():
        sys.stderr.flush()
        sys.stderr.buffer.write(f"\r\033[K{plain(text)}".encode())
        sys.stderr.buffer.flush()


def _filtered(text: str) -> str:
    """Libraries print tracebacks, colours, and progress with a carriage return at either end."""
    inner = _COLOURS_AND_MOVES.sub("", text).replace("\r\n", "\n")
    start, end = "\r" * inner.startswith("\r"), "\r" * inner[1:].endswith("\r")
    return start + "\n".join(map(plain, inner[len(start):len(inner) - len(end)].split("\n"))) + end


def _guard(stream: io.TextIOWrapper) -> None:
    def write(text: str) -> int:
        type(stream).write(stream, _filtered(text) if isinstance(text, str) else text)
        return len(text)

    vars(stream)["write"] = write       # on the object, because handlers of logging hold it


def guard() -> None:
    """From now on, nothing that goes through sys.stdout or sys.stderr can command a terminal."""
    for stream in sys.stdout, sys.stderr:
        if isinstance(stream, io.TextIOWrapper):
            _guard(stream)
