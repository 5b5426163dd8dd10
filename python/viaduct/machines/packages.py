"""What this Python has: installed packages, and the user's own ones that lie elsewhere."""
from __future__ import annotations

import base64
import hashlib
import importlib.metadata
import importlib.util
import json
import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .binaries import PACKAGE
from .errors import Failed
from .remote.prepare import canonical, code_digest, recorded_files

STAYING = {"viaduct", "viaduct-train", "uv", "patchelf"}        # they travel in other ways
INSTALLED = ("site-packages", "dist-packages")
CREDENTIAL = re.compile(r"secret|credential|password|api_key|service_account|(kaggle|token)\.json")
BUILT = re.compile(r".*\.so|(.*/)?_?version\.py")       # git ignores them, and the code needs them
VERSION = "{}.{}".format(*sys.version_info)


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
def _own_places(working_folder: Path) -> Iterator[Path]:
    """Packages and modules that an editable install or PYTHONPATH makes importable."""
    standard = [Path(sysconfig.get_path(name)).resolve() for name in ("stdlib", "platstdlib")]
    for folder in (Path(entry).resolve() for entry in sys.path):
        if folder.name in INSTALLED or folder == PACKAGE.parent or not folder.is_dir() or \
                any(folder.is_relative_to(path) for path in standard):
            continue
        yield from (path.parent for path in folder.glob("*/__init__.py"))
        if folder != working_folder:        # its modules travel with the script
            yield from folder.glob("*.py")
    for _, distribution in _distributions():
        names = distribution.read_text("top_level.txt") if _is_editable(distribution) else None
        for name in (names or "").split():
            if name.isidentifier() and (found := importlib.util.find_spec(name)):
                places = found.submodule_search_locations or [found.origin or ""]
                yield from (Path(place) for place in places if os.path.exists(place))


def _ignored(folder: Path, names: list[str]) -> set[str]:
    if not any((path / ".git").exists() for path in (folder, *folder.parents)):
        return set()
    try:
        done = subprocess.run(["git", "check-ignore", "-z", "--stdin"], cwd=folder, check=False,
                              input=b"\0".join(map(os.fsencode, names)), capture_output=True)
    except FileNotFoundError:
        raise Failed(f"git must tell which files of {folder} are private; install git") from None
    if done.returncode > 1:
        raise Failed(f"git fails in {folder}: {os.fsdecode(done.stderr).strip()}")
    return set(map(os.fsdecode, done.stdout.split(b"\0")))


def own_files(working_folder: Path) -> dict[Path, list[str]]:
    """By folder, the files of the user's own packages. As with the script's files, hidden ones,
    those that git ignores, and those with the name of a credential stay."""
    found: dict[Path, list[str]] = {}
    taken = {"viaduct"}
    for place in _own_places(working_folder):
        if place.name in taken:
            continue
        taken.add(place.name)
        paths = [path.relative_to(place.parent)
                 for path in (place, *sorted(place.rglob("*"))) if path.is_file()]
        names = [str(path) for path in paths
                 if not any(part.startswith(".") or part == "__pycache__" for part in path.parts)
                 and (path.suffix == ".py" or not CREDENTIAL.search(str(path).lower()))]
        ignored = _ignored(place.parent, names)
        found.setdefault(place.parent, []).extend(
            name for name in names if name not in ignored or BUILT.fullmatch(name))
    return {folder: names for folder, names in found.items() if names}
