"""On the machine: looks at it, and does the steps of its preparation that need no connection.

Each function with a first parameter `say` is an operation for ssh.py. Any of them may be repeated.
"""
from __future__ import annotations

import contextlib
import csv
import fcntl
import filecmp
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable

Say = Callable[[str], None]
DONE = ".done"          # in a folder that is whole
UV_NO_SOLUTION = 1


def answer(say: Say) -> None:
    """Shows that the connection works."""


# ---- the survey ----
def _gpus() -> tuple[int, str | None]:
    """Their number, and the newest CUDA that the driver supports."""
    if not shutil.which("nvidia-smi"):
        return 0, None
    listed, table = (subprocess.run(["nvidia-smi", *words], capture_output=True, text=True).stdout
                     for words in (["-L"], []))
    cuda = re.search(r"CUDA (?:UMD )?Version: *([\d.]+)", table)
    return len(re.findall(r"^GPU \d+", listed, re.MULTILINE)), cuda[1] if cuda else None


def _has(path: Path, size: int, modified_s: int) -> bool:
    try:
        found = path.stat()
    except OSError:
        return False
    return (found.st_size, int(found.st_mtime)) == (size, modified_s)


def _root(folder: str) -> Path:
    path = os.path.expandvars(os.path.expanduser(folder))
    return Path(os.path.normpath(Path.home() / path))


def ready(say: Say, folder: str, run: str) -> dict[str, Any] | None:
    """What settle has written, unless the machine was emptied."""
    path = _root(folder) / run / "ready"
    for above in reversed(path.parents):        # NFS looks again when a folder is opened
        with contextlib.suppress(OSError):
            os.close(os.open(above, os.O_RDONLY))
    return json.loads(path.read_text() or "null") if path.exists() else None


def survey(say: Say, folder: str, run: str, parts: list[str],
           files: dict[str, list[tuple[str, int, int]]] | None = None) -> dict[str, Any]:
    """Changes nothing. parts: folders that may be whole. files: by folder, what should be there."""
    root = _root(folder)
    there = next(path for path in (root, *root.parents) if path.exists())
    gpus, cuda = _gpus()
    return {"root": str(root), "architecture": platform.machine(), "system": platform.system(),
            "glibc": platform.libc_ver()[1], "free_bytes": shutil.disk_usage(there).free,
            "is_writable": os.access(there, os.W_OK), "rsync": shutil.which("rsync"),
            "gpus": gpus, "cuda": cuda, "ready": ready(say, folder, run),
            "whole": [part for part in parts if (root / part / DONE).exists()],
            "missing": {below: [name for name, *stamp in listed
                                if not _has(root / below / name, *stamp)]
                        for below, listed in (files or {}).items()}}


def make_folders(say: Say, root: str, folders: list[str]) -> None:
    for folder in folders:
        Path(root, Path(folder).parts[0]).mkdir(mode=0o700, parents=True, exist_ok=True)
        Path(root, folder).mkdir(parents=True, exist_ok=True)


def mark_whole(say: Say, folder: str) -> None:
    # A machine that loses its power must not keep the mark without the files.
    subprocess.run(["sync", "-f", folder], check=False)
    Path(folder, DONE).touch()


def unpack(say: Say, folder: str) -> None:
    """For rsync itself. The archive follows the request."""
    with tarfile.open(fileobj=sys.stdin.buffer, mode="r|gz") as archive:
        archive.extraction_filter = getattr(tarfile, "fully_trusted_filter", None)
        archive.extractall(folder)
    mark_whole(say, folder)


# ---- packages ----
def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def recorded_files(info: Path) -> list[list[str]]:
    """The rows of a package's RECORD: path, hash and size."""
    with open(info / "RECORD", encoding="utf-8", newline="") as file:
        return [row for row in csv.reader(file) if len(row) == 3]


def code_digest(rows: Iterable[list[str]]) -> str:
    """Is equal for the builds of one package for different platforms."""
    code = sorted((path, digest) for path, digest, _ in rows
                  if path.endswith(".py") and not path.startswith(".."))
    return hashlib.sha256(json.dumps(code).encode()).hexdigest()


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """The work of a connection that broke may still go on."""
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _words(done: subprocess.CompletedProcess[str]) -> str:
    return " ".join(done.stderr.split())[-400:]


def install(say: Say, uv: str, folder: str, python: str, pins: dict[str, str],
            digests: dict[str, str], options: list[str]) -> list[str]:
    """Downloads what an index has. Returns the packages that must come from the user's machine."""
    environment = Path(folder)
    lacking = environment / "lacking.json"

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([uv, "--no-progress", "--color=never", *words], text=True,
                              capture_output=True, stdin=subprocess.DEVNULL, cwd=environment.parent)

    def pip_install(names: Iterable[str], *more: str) -> subprocess.CompletedProcess[str]:
        return run("pip", "install", "--python", folder, "--no-deps", "--only-binary", ":all:",
                   *options, *more, "--", *(f"{name}=={pins[name]}" for name in names))

    with _locked(environment):
        if lacking.exists():
            return list(json.loads(lacking.read_text()))
        shutil.rmtree(environment, ignore_errors=True)      # uv's cache keeps the downloads
        if (made := run("venv", "--no-project", "--python", python, folder)).returncode:
            raise RuntimeError(f"it has no Python {python}, and uv cannot get one; install that "
                               f"version there, or use `setup`. uv says: {_words(made)}")
        found = list(pins)
        if found and (tried := pip_install(found)).returncode:
            if tried.returncode == UV_NO_SOLUTION:
                with ThreadPoolExecutor(8) as pool:
                    tries = pool.map(lambda name: pip_install([name], "--dry-run"), pins)
                    found = [name for name, each in zip(pins, tries) if not each.returncode]
                tried = pip_install(found) if found else tried
            if tried.returncode:
                say("gets copies of your packages, because it cannot download them. A uv.toml on "
                    f"the machine can name a mirror or certificates. uv said: {_words(tried)}")
        installed = {canonical(info.name.split("-")[0]): info
                     for info in environment.glob("lib/*/site-packages/*.dist-info")}
        # A stranger's package may have the name and the version of a private one.
        other = [name for name, info in installed.items()
                 if name in digests and code_digest(recorded_files(info)) != digests[name]]
        if other and (removed := run("pip", "uninstall", "--python", folder, *other)).returncode:
            raise RuntimeError(f"uv cannot remove {', '.join(other)}: {_words(removed)}")
        names = sorted({*pins} - {*installed} | {*other})
        lacking.with_suffix(".new").write_text(json.dumps(names))
        lacking.with_suffix(".new").replace(lacking)
        return names


def finish_environment(say: Say, folder: str, scripts: dict[str, str]) -> None:
    """scripts: the commands of the copied packages, each without its first line."""
    for name, text in scripts.items():
        path = Path(folder, "bin", name)
        path.unlink(missing_ok=True)
        path.write_text(f"#!{folder}/bin/python\n{text}")
        path.chmod(0o755)
    mark_whole(say, folder)


# ---- the folder of a run ----
def _link_files(sources: dict[str, Path], target: Path, listing: Path) -> None:
    """Gives the target hard links to the sources, and takes those of the last call away."""
    target.mkdir(parents=True, exist_ok=True)
    for name in json.loads(listing.read_text()) if listing.exists() else ():
        if name not in sources:
            (target / name).unlink(missing_ok=True)
    listing.with_suffix(".new").write_text(json.dumps(list(sources)))
    listing.with_suffix(".new").replace(listing)
    for folder in {os.path.dirname(name) for name in sources}:
        (target / folder).mkdir(parents=True, exist_ok=True)
    for name, source in sources.items():
        path = os.path.join(target, name)
        if os.path.lexists(path):
            if os.path.samestat(os.lstat(path), os.stat(source)):
                continue
            os.unlink(path)
        os.link(source, path)


def _set_aside(say: Say, sources: dict[str, Path], work: Path, listing: Path) -> None:
    """Keeps each file that the program has written, and that _link_files would take away."""
    if not listing.exists():
        return
    linked, linked_s = set(json.loads(listing.read_text())), listing.stat().st_mtime
    aside = work / ".set-aside" / f"{linked_s:.6f}"
    for name in linked | set(sources):
        if not os.path.lexists(path := os.path.join(work, name)):
            continue
        found = os.lstat(path)
        stays = name in sources and os.path.samestat(found, os.stat(sources[name]))
        is_written = not stays and (name not in linked or found.st_mtime > linked_s)
        if is_written and not (name in sources and os.path.isfile(path)
                               and filecmp.cmp(path, sources[name], shallow=False)):
            (aside / name).parent.mkdir(parents=True, exist_ok=True)
            os.rename(path, aside / name)
    if aside.exists():
        say(f"keeps what the program has written among its inputs in {aside}")


def settle(say: Say, ready: dict[str, Any], cache: str, inputs: list[str], own: list[str]) -> None:
    """Puts Viaduct, the user's own packages and the inputs into the folder of the run."""
    run, whole, python = Path(ready["folder"]), Path(ready["build"]), ready["python"]
    run.mkdir(mode=0o700, exist_ok=True)
    compiled = whole / f".compiled-{Path(python).parents[1].name}" if python else None
    if python and compiled and not compiled.exists():
        subprocess.run([python, "-I", "-m", "compileall", "-qq", "-j0", whole], check=False)
        compiled.touch()
    files = {str(path.relative_to(whole)): path for path in whole.rglob("*") if path.is_file()}
    # Viaduct puts that folder on the path of each Python that it starts.
    files.update({f"lib/viaduct/python/{name}": Path(cache, "packages", name) for name in own})
    _link_files(files, run / "viaduct", run / "viaduct.json")
    files = {name: Path(cache, "inputs", name) for name in inputs}
    _set_aside(say, files, run / "work", run / "inputs.json")
    _link_files(files, run / "work", run / "inputs.json")
    (run / "ready.new").write_text(json.dumps(ready))
    (run / "ready.new").replace(run / "ready")


def own_files(say: Say, folder: str, staying: list[str]) -> list[str]:
    """The files of the working folder, except for the inputs that nobody has written since."""
    work, listing = Path(folder, "work"), Path(folder, "inputs.json")
    inputs, linked_s = set(json.loads(listing.read_text())), listing.stat().st_mtime
    left_out = {os.path.normpath(work / name) for name in staying}
    found = []
    for above, folders, files in os.walk(work):
        folders[:] = [name for name in folders
                      if name != "__pycache__" and os.path.join(above, name) not in left_out]
        for path in (f"{above}/{name}" for name in files if not name.startswith(".viaduct")):
            name = path[len(str(work)) + 1:]
            if path not in left_out and (name not in inputs or os.lstat(path).st_mtime > linked_s):
                found.append(name)
    return found
