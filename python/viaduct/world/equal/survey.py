"""Describes the files that a program names: in its arguments, in its code, and in those files.

It never opens anything in checkpoint.folder, because that may wait for a transfer.
"""
from __future__ import annotations

import contextlib
import fnmatch
import hashlib
import itertools
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from . import mentions
from .differences import ARGUMENTS, BESIDE, MENTIONED, NEEDED, READ, Found
from .mentions import ARGUMENT, CODE, CONFIGURATION, IMPORT, LITERAL, SETTING, Mention

FOUND_MAX, MENTIONS_MAX, ENTRIES_MAX, MEMBERS_MAX = 500, 20_000, 5000, 32
FOLDERS_MAX = 16    # that have more than MEMBERS_MAX entries
TEXT_BYTES, FOLLOWED_BYTES, BLOCK_BYTES = 1 << 20, 1 << 17, 1 << 16
FILE_BLOCKS, MEMBER_BLOCKS = 256, 4     # that are read, evenly spread
_OF_MACHINE = re.compile(r"/(proc|sys|etc|usr|bin|dev(?!/shm/))(/|$)|/(var/)?tmp$")
_NO_INPUT = re.compile(r"(\.(log|out|err|lock|pyc|cache)|^__pycache__|^wandb|^mlruns)$"
                       r"|^logs?(\.txt)?$|\.tfevents\.|^cache-.*\.arrow$")


class Began(NamedTuple):
    run_s: float    # or its newest resume or join
    start_s: float


def _is_spec(path: str) -> bool:
    """Tells whether it is a job spec, which does not travel as a file."""
    with open(path, "rb") as file:
        return bool(re.search(rb'viaduct"?: "?v1', file.read(BLOCK_BYTES)))


def _digest(path: str, blocks: int) -> str:
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size <= TEXT_BYTES and path.endswith(CODE + CONFIGURATION):
            return hashlib.sha256(b"\n".join(file.read().splitlines())).hexdigest()[:16]
        digest = hashlib.sha256(b"%d" % size)
        for at in range(0, size, max(BLOCK_BYTES, (size - BLOCK_BYTES) // (blocks - 1))):
            digest.update(os.pread(file.fileno(), BLOCK_BYTES, at))
    return digest.hexdigest()[:16]


def _weight(mention: Mention, is_file: bool) -> int:
    path, origin = mention.path, mention.origin
    if mention.is_output:
        return MENTIONED
    if origin == ARGUMENT:
        return NEEDED if is_file else READ      # a program may download a folder
    if path.endswith(CONFIGURATION) and is_file:    # programs also write their results as JSON
        return READ if path.endswith(".json") and "conf" not in path else NEEDED
    return MENTIONED if origin == LITERAL and not is_file else READ


def of_arguments(argv: Sequence[str]) -> Found:
    """Has a digest of each word after the script, which may be a secret. A path gets none."""
    script = next((index for index, word in enumerate(argv) if word.endswith(".py")), 0)
    return Found(ARGUMENTS, "", MENTIONED, False, "", [
        "" if "/" in word or os.path.exists(word.rpartition("=")[2])
        else hashlib.sha256(os.fsencode(word)).hexdigest()[:8] for word in argv[script + 1:]])


class Surveyor:
    """Makes one survey. Equal files give an equal survey, also where a limit ends it."""

    def __init__(self, argv: Sequence[str], root: str, began: Began, least_weight: int,
                 pinned: Mapping[str, str] | None = None) -> None:
        """root: the real path of checkpoint.folder, or empty. pinned: see version/pinned.py."""
        self._pinned = pinned or {}
        if os.path.basename(argv[0]).startswith("python") and "".join(argv[1:2]).endswith(".py"):
            argv = argv[1:]     # one site may name its own interpreter
        self._root, self._began, self._least_weight = root, began, least_weight
        self._scripts = [os.path.dirname(word) for word in argv if word.endswith(".py")][:1]
        self.found: dict[str, Found] = {}
        self.real_paths: dict[str, str] = {}    # by the same keys
        # Each with the folder of the file that mentions it: its path here, and its common name.
        self._waiting = deque((each, "", "") for each in mentions.in_arguments(argv[1:]))
        self._seen: set[tuple[Mention, str]] = set()
        self._folders_left = FOLDERS_MAX
        if argv[0].endswith(CODE):
            with contextlib.suppress(OSError):
                self._take("the program", Mention(os.path.basename(argv[0]), IMPORT), argv[0])
        while self._waiting and len(self.found) < FOUND_MAX:
            with contextlib.suppress(OSError, ValueError):
                self._look_for(*self._waiting.popleft())

    def _follow(self, found: Iterable[Mention], folder: str, name: str) -> None:
        for mention in found:
            if (mention, name) not in self._seen and len(self._seen) < MENTIONS_MAX:
                self._seen.add((mention, name))
                self._waiting.append((mention, folder, name))

    def _look_for(self, mention: Mention, folder: str, folder_name: str) -> None:
        word = mention.path
        near = os.path.normpath(os.path.join(folder_name, word))
        if mention.origin == ARGUMENT:
            choices = [(mention.option, word, "")]
        elif mention.origin == IMPORT:
            choices = [(near, near, folder), *((word, word, each) for each in [*self._scripts, ""])]
        else:   # a joined site runs a copy of the script, outside its working folder
            choices = [(word, word, ""), (near, near, folder), (BESIDE + near, near, folder)]
        for key, name, base in choices:
            path = os.path.join(base, os.path.expanduser(word))
            if key not in self.found or self.found[key].weight < _weight(mention, False):
                self._take(key, mention._replace(path=name), path)

    def _is_excluded(self, path: str) -> bool:
        real = os.path.realpath(path)
        return bool((self._root and f"{real}/".startswith(f"{self._root}/"))
                    or _NO_INPUT.search(os.path.basename(path))
                    or os.path.exists(f"{real}/state/job"))

    def _is_new(self, path: str) -> bool:
        """Tells whether the program may have written it. People edit the other kinds of files."""
        is_edited = path.endswith(CODE + CONFIGURATION) and not path.endswith(".json")
        return os.stat(path).st_ctime >= (self._began.start_s if is_edited else self._began.run_s)

    def _take(self, key: str, mention: Mention, path: str) -> None:
        folder, pattern = os.path.split(path) if "*" in path else (path, "*")
        folder = folder or "."
        if (_OF_MACHINE.match(mention.path) or not os.path.exists(folder)
                or self._is_excluded(folder)):
            return
        if os.path.isfile(path):
            self._take_file(key, mention, path)
        elif os.path.isdir(folder) and (pattern != "*" or not f"{os.getcwd()}/".startswith(
                os.path.join(os.path.realpath(folder), ""))):
            self._take_folder(key, mention, folder, pattern)

    def _take_file(self, key: str, mention: Mention, path: str) -> None:
        read = self._pinned.get(os.path.realpath(path), path)
        weight, size = _weight(mention, True), os.path.getsize(read)
        if weight < self._least_weight or (path.endswith(CONFIGURATION) and _is_spec(path)):
            return
        self.real_paths[key] = os.path.realpath(path)
        self.found[key] = Found(mention.path, _digest(read, FILE_BLOCKS), weight,
                                self._is_new(path), f"{size} bytes")
        if weight and size <= FOLLOWED_BYTES and path.endswith(CODE + CONFIGURATION):
            with open(read, encoding="utf-8", errors="replace") as file:
                name = "" if os.path.isabs(mention.path) else os.path.dirname(mention.path)
                self._follow(mentions.in_file(path, file.read()), os.path.dirname(path), name)

    def _entries(self, top: str, pattern: str) -> Iterator[os.DirEntry[str]]:
        """Level by level, in the order of the names. It skips a folder with too many entries."""
        folders = deque([(top, pattern)])
        while folders:
            folder, pattern = folders.popleft()
            with os.scandir(folder) as listing:
                entries = list(itertools.islice(listing, 10 * ENTRIES_MAX))
            if len(entries) == 10 * ENTRIES_MAX:
                continue
            for entry in sorted(entries, key=lambda each: each.name):
                is_plain = entry.is_file(follow_symlinks=False)
                if (entry.name.startswith(".") or not fnmatch.fnmatchcase(entry.name, pattern)
                        or _NO_INPUT.search(entry.name)
                        or (not is_plain and self._is_excluded(entry.path))):
                    continue
                yield entry
                if entry.is_dir():
                    folders.append((entry.path, "*"))

    def _take_folder(self, key: str, mention: Mention, folder: str, pattern: str) -> None:
        weight = _weight(mention, False)
        has_settings = re.fullmatch(r"conf(igs?)?|cfg", os.path.basename(mention.path))
        if not has_settings and (weight < self._least_weight or key.startswith(BESIDE)):
            return
        if not self._folders_left:
            return
        entries = list(itertools.islice(self._entries(folder, pattern), ENTRIES_MAX))
        self._folders_left -= len(entries) > MEMBERS_MAX
        files = {os.path.relpath(each.path, folder): each for each in entries if each.is_file()}
        if has_settings:    # Hydra composes them by names that are no paths
            for name in [each for each in files if each.endswith(CONFIGURATION)][:FOUND_MAX // 4]:
                self._take_file(f"{key}/{name}", Mention(f"{mention.path}/{name}", SETTING),
                                files[name].path)
            return
        if (pattern != "*" and not entries) or (
                mention.origin != ARGUMENT and any(name.endswith(".py") for name in files)):
            return      # a joined site has only some files of a package
        files = {name: each for name, each in files.items() if not name.endswith((*CODE, ".md"))}
        sampled = list(files.values())[::len(files) // MEMBERS_MAX + 1]
        content = ([(name, each.stat().st_size) for name, each in files.items()],
                   [_digest(each.path, MEMBER_BLOCKS) for each in sampled])
        self.found[key] = Found(
            mention.path, hashlib.sha256(ascii(content).encode()).hexdigest()[:16], weight,
            any(map(self._is_new, [folder, *(each.path for each in entries)])),
            f"{'over ' * (len(entries) == ENTRIES_MAX)}{len(files)} files",
            list(files) if len(files) <= MEMBERS_MAX else None)
