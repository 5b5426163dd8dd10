"""The names of classes in the file of serve.labels, by the rules of export/labels.c."""
from __future__ import annotations

import codecs
import re
from pathlib import Path

from ..console import plain
from .errors import USAGE, ServeError
from .settings import Settings
from .versions import OWN, Version

BYTES_MAX = 64 << 20
ONE_PER_LINE = "write one name per line"
AS_TEXT = "save the file as plain text in UTF-8"
_CELL = re.compile(r'"((?:[^"]|"")*)"')
_COLUMNS = re.compile(r'(?!").*?[,;](?! )')
_INDEX = re.compile(r"([0-9]{1,18})[ :,;]")
_FIRST_OUTPUT = re.compile(r'\noutput .*? dims: \[[^\]]*?(-?\d+) \]')


def _lines(data: bytes) -> list[str]:
    """Without what editors add: a byte order mark, CR, blanks, empty lines at the end."""
    is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16" if is_wide else "utf-8-sig")
    except UnicodeError:
        raise ValueError(f"it is not UTF-8; {AS_TEXT}") from None
    lines = [line.strip(" \t\xa0") for line in re.split(r"\r\n?|\n", text)]
    while lines and not lines[-1]:
        lines.pop()
    return lines


def _name(line: str) -> str:
    return cell[1].replace('""', '"') if (cell := _CELL.fullmatch(line)) else line


def _check_form(lines: list[str]) -> None:
    if not lines:
        raise ValueError(f"it is empty; {ONE_PER_LINE}, or remove the key")
    for number, line in enumerate(lines, 1):
        is_cell = _CELL.fullmatch(line) if line.startswith('"') else not line.endswith((",", ";"))
        if not is_cell or "\t" in line:
            raise ValueError(f"line {number} has several columns or an open quote; {ONE_PER_LINE}")
        if not _name(line):
            raise ValueError(f"line {number} is empty; remove it, or name its class")
        if plain(line) != line:
            raise ValueError(f"line {number}, '{line[:60]}', has a control character; {AS_TEXT}")
    if all(map(_COLUMNS.match, lines)):
        raise ValueError(f"each line has a comma or a semicolon, as in a table; {ONE_PER_LINE}, "
                         "and put a name with these signs in double quotes")
    indices = [int(found[1]) for line in lines if (found := _INDEX.match(_name(line)))]
    if (len(indices) == len(lines) > max(indices) and 0 in indices
            and indices != list(range(len(lines)))):
        raise ValueError("its lines begin with numbers in another order, but the first line names "
                         "class 0; sort the lines, and remove the numbers")


def decode(data: bytes, classes: int, is_stored: bool = False) -> str:
    """Returns one name per line, or raises ValueError. classes 0: their number is not known.

    is_stored: a registry has accepted the file, perhaps by the rules of an earlier release.
    """
    lines = _lines(data)
    if not is_stored:
        _check_form(lines)
    if classes > 0 and len(lines) != classes:
        raise ValueError(
            f"it has {len(lines)} line{'s' * (len(lines) != 1)}, but the model has {classes} "
            "classes; " + (f"if '{lines[0][:60]}' is a title, remove that line"
                           if len(lines) == classes + 1 else ONE_PER_LINE))
    return "".join(f"{_name(line)}\n" for line in lines)


def labels_of(version: Version, settings: Settings) -> str | None:
    """The copy in the version, unless the settings name another file."""
    if not settings.labels:
        return None
    stored = version.folder / OWN / "labels.txt"
    is_stored = settings.labels == version.settings.labels and stored.exists()
    output = _FIRST_OUTPUT.search(version.signature)
    try:
        with (stored if is_stored else Path(settings.labels)).open("rb") as file:
            data = file.read(BYTES_MAX + 1)
        if len(data) > BYTES_MAX:
            raise ValueError(f"it has more than {BYTES_MAX >> 20} MiB; {ONE_PER_LINE}")
        return decode(data, int(output[1]) if output else 0, is_stored)
    except (OSError, ValueError) as why:
        raise ServeError(f"cannot use serve.labels, {settings.labels}: {why}", USAGE) from None
