"""What the Python of the ranks has: installed packages, and the user's own ones.

The whole environment does not travel, because a rented machine downloads gigabytes much faster than
a lab uploads them. The machine builds nothing: it has no compiler, and the user's own build is the
one that must match.
"""
from __future__ import annotations

import base64
import functools
import hashlib
import importlib.metadata
import importlib.util
import json
import os
import pickle
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from .binaries import PACKAGE
from .children import Child, last_words
from .errors import Failed
from .records import Start
from .remote.prepare import canonical, code_digest, recorded_files

STAYING = {"viaduct", "viaduct-train", "uv", "patchelf"}        # they travel in other ways
INSTALLED = ("site-packages", "dist-packages")
BUILT = re.compile(r".*\.so|(.*/)?_?version\.py")       # git ignores them, and the code needs them


@dataclass(frozen=True)
class Package:
    name: str
    version: str
    is_from_index: bool         # as far as its installer has recorded
    folder: Path                # site-packages
    files: list[str]            # from there; empty if nothing lists them
    size_bytes: int
    code_digest: str | None
    digest: str                 # of all files


def _present_rows(info: Path) -> Iterator[list[str]]:
    """RECORD, with the present hash of each Python file that somebody has edited."""
    installed_ns, folder = (info / "RECORD").stat().st_mtime_ns, str(info.parent)
    for name, digest, size in recorded_files(info):
        if name.endswith(".py"):
            path = f"{folder}/{name}"
            try:
                if os.stat(path).st_mtime_ns > installed_ns:
                    found = hashlib.sha256(Path(path).read_bytes()).digest()
                    digest = "sha256=" + base64.urlsafe_b64encode(found).decode().rstrip("=")
            except FileNotFoundError:
                continue
        yield [name, digest, size]


def _is_editable(distribution: importlib.metadata.Distribution) -> bool:
    origin = json.loads(distribution.read_text("direct_url.json") or "{}")
    return bool(origin.get("dir_info", {}).get("editable"))


def _distributions() -> Iterator[tuple[Path, importlib.metadata.Distribution]]:
    for folder in map(Path, sys.path):
        patterns = ["*.dist-info", *(["*.egg-info"] if folder.name in INSTALLED else [])]
        for info in sorted(info for pattern in patterns for info in folder.glob(pattern)):
            if canonical(re.split(r"-|\.egg", info.name)[0]) not in STAYING:
                yield info, importlib.metadata.PathDistribution(info)


def installed() -> dict[str, Package]:
    found: dict[str, Package] = {}
    for info, distribution in _distributions():
        name, _, version = info.stem.partition("-")
        if info.suffix != ".dist-info":
            version = distribution.version
        if canonical(name) in found or not version:
            continue
        # A package of conda or of the system loads libraries that lie outside of its own files.
        is_whole = (info / "RECORD").exists() and \
            (distribution.read_text("INSTALLER") or "").strip() not in ("conda", "debian", "rpm")
        rows = [row for row in (_present_rows(info) if is_whole else ())
                if not row[0].endswith(".pyc")]
        if _is_editable(distribution):      # the other files lead to folders of this machine
            rows = [row for row in rows if row[0].startswith((info.name, ".."))]
        found[canonical(name)] = Package(
            canonical(name), version, not is_whole or not (info / "direct_url.json").exists(),
            info.parent, [row[0] for row in rows], sum(int(row[2] or 0) for row in rows),
            code_digest(rows) if is_whole else None,
            hashlib.sha256(repr(rows).encode()).hexdigest())
    return found


def torch_cuda() -> str | None:
    """The version of CUDA for which PyTorch was built. An import would take seconds."""
    torch = importlib.util.find_spec("torch")
    path = Path(torch.origin).with_name("version.py") if torch and torch.origin else None
    text = path.read_text() if path and path.exists() else ""
    found = re.search(r"^cuda\b.*= *['\"]([\d.]+)", text, re.MULTILINE)
    return found[1] if found else None


# ---- the user's own packages ----
def _is_own(place: Path) -> bool:
    standard = [Path(sysconfig.get_path(name)).resolve() for name in ("stdlib", "platstdlib")]
    return place.exists() and not {*INSTALLED} & {*place.parts} and \
        not any(place.is_relative_to(path) for path in (*standard, PACKAGE))


def _own_names(working_folder: Path) -> Iterator[str]:
    """What an editable install or PYTHONPATH may make importable."""
    for folder in filter(_is_own, (Path(entry).resolve() for entry in sys.path)):
        # The modules of the working folder travel with the script.
        patterns = ["*/__init__.py"] if folder == working_folder else ["*.py", "*/*.py", "*/*/*.py"]
        yield from (path.relative_to(folder).parts[0].removesuffix(".py")
                    for pattern in patterns for path in folder.glob(pattern))
    for _, distribution in _distributions():
        if _is_editable(distribution):
            yield from (distribution.read_text("top_level.txt") or "").split()


def _own_places(working_folder: Path) -> Iterator[Path]:
    """Only those that an import finds here. On the machine, they come first on the path."""
    for name in sorted({*_own_names(working_folder)} - {"__main__", "viaduct"}):
        if name.isidentifier() and (found := importlib.util.find_spec(name)):
            places = found.submodule_search_locations or [found.origin or "built-in"]
            yield from (Path(place) for place in places
                        if os.path.isabs(place) and _is_own(Path(place).resolve()))


def _files_of(place: Path, is_in_package: bool = False) -> Iterator[Path]:
    """A folder without __init__.py may be anything, so only its code counts."""
    if place.name.startswith(".") or place.name == "__pycache__":
        return
    if place.is_dir() and not any((place / sign).exists() for sign in ("pyvenv.cfg", "state/job")):
        is_in_package |= (place / "__init__.py").exists()
        for entry in sorted(place.iterdir()):
            if not (entry.is_symlink() and place.resolve().is_relative_to(entry.resolve())):
                yield from _files_of(entry, is_in_package)
    elif place.is_file() and (is_in_package or place.suffix == ".py"):
        yield place


def _ignored(paths: list[Path]) -> set[Path]:
    """Asks the nearest repository of each file, which may be a submodule."""
    @functools.cache
    def repository(folder: Path) -> Path | None:
        if (folder / ".git").exists():
            return folder
        return repository(folder.parent) if folder != folder.parent else None

    asked: dict[Path, dict[bytes, Path]] = {}
    for path in paths:
        real = path.parent.resolve() / path.name
        if top := repository(real.parent):
            asked.setdefault(top, {})[os.fsencode(real)] = path
    found: set[Path] = set()
    for top, names in asked.items():
        try:
            done = subprocess.run(["git", "check-ignore", "-z", "--stdin"], cwd=top, check=False,
                                  input=b"\0".join(names), capture_output=True)
        except FileNotFoundError:
            raise Failed(f"git must tell which files of {top} are private; install git") from None
        if done.returncode > 1:
            raise Failed(f"git fails in {top}: {os.fsdecode(done.stderr).strip()}")
        found |= {names[name] for name in done.stdout.split(b"\0") if name}
    return found


def own_files(working_folder: Path) -> dict[str, Path]:
    """By name, the folder of each file of the user's own packages, unless it is hidden or git
    ignores it."""
    found: dict[str, Path] = {}
    for place in _own_places(working_folder):
        paths = {str(path.relative_to(place.parent)): path for path in _files_of(place)}
        ignored = _ignored(list(paths.values()))
        for name, path in paths.items():
            if path not in ignored or BUILT.fullmatch(name):
                found.setdefault(name, place.parent)
    return found


# ---- across processes ----
@dataclass(frozen=True)
class Inventory:
    version: str = ""       # of Python, as in 3.11
    torch_cuda: str | None = None
    installed: dict[str, Package] = field(default_factory=dict)
    own: dict[str, Path] = field(default_factory=dict)


def main() -> None:
    """Runs in the Python of the ranks. Arguments: the file for the answer, and whether it must have
    the installed packages."""
    answer: Inventory | Failed
    try:
        answer = Inventory("{}.{}".format(*sys.version_info), torch_cuda(),
                           installed() if sys.argv[2] else {}, own_files(Path.cwd()))
    except Failed as why:
        answer = why
    Path(sys.argv[1]).write_bytes(pickle.dumps(answer, 4))


def take_inventory(start: Start, with_installed: bool) -> Inventory:
    """The relay may have another Python than the run, and must see what was installed since."""
    if not start.python or not os.path.exists(start.python):
        if with_installed:
            raise Failed(f"the run's Python, {start.python}, does not exist here; use `setup`")
        return Inventory()
    # Modules along a relative path travel with the script.
    path = [str(PACKAGE.parent)] * (PACKAGE.parent.name not in INSTALLED)
    path += filter(os.path.isabs, start.python_path.split(":"))
    code = f"import sys; del sys.path[0]; from {__name__} import main; main()"
    environment = {**os.environ, "PYTHONPATH": ":".join(path), "PYTHONSAFEPATH": ""}
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as answer, \
            Child([start.python, "-c", code, answer.name, "1" * with_installed], cwd=start.folder,
                  env=environment) as child:
        if child.wait():
            raise Failed(f"cannot list your packages: {last_words(child.errors())}")
        found: Inventory | Failed = pickle.loads(answer.read())
    if isinstance(found, Failed):
        raise found
    return found
