"""Prints the test programs that belong to the files which have changed since a commit.

usage: changed.py COMMIT PROGRAM...

Changes that are not committed count too, and so do new files.
"""
from __future__ import annotations

import os
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

from costs import Costs
from tables import ROOT, rows


def git_paths(*words: str) -> list[str]:
    done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, check=False)
    if done.returncode != 0:
        sys.exit(f"git cannot list the changed files: {os.fsdecode(done.stderr).strip()}")
    return [path for path in os.fsdecode(done.stdout).split("\0") if path]


def changed_since(commit: str) -> list[str]:
    """Lists the paths that differ from the commit. A file that has moved counts at both places."""
    return [*git_paths("diff", "-z", "--name-only", "--no-renames", f"{commit}^{{commit}}", "--"),
            *git_paths("ls-files", "-z", "--others", "--exclude-standard")]


def source_of(program: str) -> str:
    """Returns tests/a.c for build/MODE/tests/a. A script is its own source."""
    if not program.startswith("build/"):
        return program
    return program.split("/", 2)[2].removesuffix(".fake") + ".c"


def read_folders() -> dict[str, list[str]]:
    """Reads tests/folders.txt as: the beginning of a path -> patterns of test sources."""
    table: dict[str, list[str]] = {}
    for beginnings, patterns in rows(ROOT / "tests/folders.txt", 2):
        for beginning in beginnings.split():
            table.setdefault(beginning, []).extend(f"tests/{one}" for one in patterns.split())
    return table


def references(path: str, text: str) -> set[str]:
    """Returns the names of the files that this one imports, includes or names in its code."""
    if path.endswith((".c", ".h")):
        return set(re.findall(r'(?m)^#include "(?:.*/)?(.*)"', text))
    code = re.sub(r'(?ms)^ *""".*?"""|(?:^| )# [^\n]*', "", text)     # docstrings and comments
    imported = " ".join(re.findall(r"(?m)^ *(?:from|import) (.*\([^)]*|.*)", code))
    return {*re.findall(r"\b[\w-]+\.\w+\b(?!\.\w)", code),
            *(f"{module}.py" for module in re.findall(r"\w+", imported)),
            *(f"{driver}.c" for driver in re.findall(r'(?:driver\("|e2e/)(\w+)', code))}


def with_users(path: str, used: dict[str, set[str]]) -> set[str]:
    """Returns the file and the files that refer to it, also by way of others."""
    found, new = {path}, {path}
    while names := {PurePosixPath(one).name for one in new}:
        new = {user for user in used.keys() - found if used[user] & names}
        found |= new
    return found


def patterns_for(path: str, folders: dict[str, list[str]]) -> list[str]:
    """Returns patterns for the tests of the path's folder. The longest fitting row counts."""
    row = max((beginning for beginning in folders if path.startswith(beginning)), key=len,
              default="")
    return [*folders.get(row, []), *(f"tests/unit/{name}/*" for name in path.split("/")[:-1][:2])]


def chosen(changed: list[str], sources: list[str], folders: dict[str, list[str]],
           used: dict[str, set[str]]) -> set[str]:
    """Chooses among the sources of test programs. `used` has the references of each test file."""
    found: set[str] = set()
    all_patterns: set[str] = set()
    for path in changed:
        patterns = patterns_for(path, folders)
        if path.endswith(".md") and not path.startswith("docs/"):
            patterns = patterns_for("docs/", folders)
        elif path.startswith("tests/") and path not in folders:
            users = {path} if path in sources else with_users(path, used)
            found |= users
            # pytest loads a conftest.py without being told.
            patterns += [f"{PurePosixPath(user).parent}/*.py" for user in users
                         if user.endswith("/conftest.py")]
            if not users & set(sources) and path.count("/") > 1:    # no user is known
                patterns.append(f"tests/{path.split('/')[1]}/*")
        all_patterns.update(patterns)
    return {source for source in sources
            if source in found or any(fnmatchcase(source, one) for one in all_patterns)}


def main(commit: str, programs: list[str]) -> None:
    listed = git_paths("ls-files", "-z", "-co", "--exclude-standard", "tests")
    used = {path: references(path, (ROOT / path).read_text(errors="replace")) for path in listed
            if Path(path).suffix in (".py", ".sh", ".c", ".h") and (ROOT / path).is_file()
            and not path.startswith("tests/runner/")}    # its tests name files as examples
    found = chosen(changed_since(commit), list(map(source_of, programs)), read_folders(), used)
    # A program without a row has never run here. Its run gives it one.
    known = Costs().rows
    print(*(program for program in programs if source_of(program) in found or program not in known))


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2:])
