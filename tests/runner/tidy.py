"""Runs clang-tidy on a file, unless it has found nothing in the same inputs before.

usage: tidy.py FILE COMPILER_FLAG...
"""
from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from cache import Entry, key_of

TIDY, CLANG = "clang-tidy-22", "clang-22"
# The analyzer is faster with huge pages.
TUNABLES = "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=67108864"


def included(source: str, flags: list[str]) -> list[str]:
    """The file and all its headers, also the system's. Empty if one is missing."""
    rule = subprocess.run([CLANG, *flags, "-D__clang_analyzer__", "-M", source], text=True,
                          capture_output=True, check=False)
    return [] if rule.returncode else shlex.split(rule.stdout.replace("\\\n", " "))[1:]


def key_for(command: list[str], files: list[str]) -> str:
    program = os.stat(shutil.which(TIDY) or TIDY)
    configurations = [folder / ".clang-tidy" for folder in Path(files[0]).resolve().parents]
    paths = [*map(Path, files), *filter(Path.exists, configurations)]
    return key_of(f"{program.st_size} {program.st_mtime}", *command, *files,
                  *(path.read_bytes() for path in paths))


def main(source: str, flags: list[str]) -> int:
    command = [TIDY, "--quiet", source, "--", *flags]
    files = included(source, flags)
    key = key_for(command, files) if files else None
    if key and Entry("clang-tidy", key).use():
        return 0
    code = subprocess.call(command, env={**os.environ, "GLIBC_TUNABLES": TUNABLES})
    if code == 0 and key and key == key_for(command, files):    # not edited meanwhile
        Entry("clang-tidy", key).save()
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
