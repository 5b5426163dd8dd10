"""Makes programs of this machine run on another one, which has none of their libraries.

A wheel from an index could be another build, and a clone has none. patchelf gives the libraries
names of their own, because Python loads OpenSSL too.
"""
from __future__ import annotations

import hashlib
import mmap
import os
import re
import shutil
import subprocess
import sysconfig
from collections.abc import Mapping
from pathlib import Path

from .errors import Failed

# Each machine has its own. packaging/needed.sh has the same list.
GLIBC = re.compile(r"ld-linux.*|lib(c|m|dl|rt|pthread|resolv|util|anl|mvec|nss_.*)\.so.*")
PACKAGE = Path(__file__).resolve().parents[1]


def find_tool(name: str) -> Path | None:
    found = shutil.which(name, path=f"{sysconfig.get_path('scripts')}:{os.getenv('PATH', '')}")
    return Path(found).resolve() if found else None


def _libraries(path: Path) -> dict[str, Path]:
    listed = subprocess.run(["ldd", path], capture_output=True, text=True).stdout
    return {name: Path(where) for name, where in re.findall(r"(\S+) => (/.*) \(0x", listed)
            if not GLIBC.fullmatch(name)}


def _own_name(soname: str) -> str:
    """Python loads OpenSSL and zlib too, perhaps in other versions."""
    return f"viaduct-{soname}"


class Kit:
    """Files with the libraries that they load, laid out as in a bundle."""

    def __init__(self, name: str, binaries: Mapping[str, Path],
                 others: Mapping[str, Path] | None = None) -> None:
        needs = {place: _libraries(path) for place, path in binaries.items()}
        self._libraries = {name: path for found in needs.values() for name, path in found.items()}
        libraries = {f"lib/{_own_name(name)}": path for name, path in self._libraries.items()}
        self._patched = {*libraries, *(place for place, found in needs.items() if found)}
        self._binaries = {**binaries, **libraries}
        self.files = {**self._binaries, **(others or {})}
        stats = {place: path.stat() for place, path in sorted(self.files.items())}
        self.size_bytes = sum(found.st_size for found in stats.values())
        stamps = [(place, found.st_size, found.st_mtime_ns) for place, found in stats.items()]
        self.part = f"programs/{name}-{hashlib.sha256(repr(stamps).encode()).hexdigest()[:16]}"

    def oldest_glibc(self) -> tuple[int, ...]:
        minors = [0]
        for path in self._binaries.values():
            with open(path, "rb") as file, \
                    mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
                minors += map(int, re.findall(rb"\0GLIBC_2\.(\d+)(?=[.\0])", content))
        return 2, max(minors)

    def write(self, folder: Path) -> None:
        renames = [word for name in self._libraries
                   for word in ("--replace-needed", name, _own_name(name))]
        for place, source in self.files.items():
            target = folder / place
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
            target.chmod(0o755 if place in self._binaries else 0o644)
            if place in self._patched:
                to_lib = os.path.relpath(folder / "lib", target.parent)
                self._patch(target, renames)
                if target.name.startswith(_own_name("")) and to_lib == ".":
                    self._patch(target, ["--set-soname", target.name])
                self._patch(target, ["--force-rpath", "--set-rpath", f"$ORIGIN/{to_lib}"])
            os.utime(target, ns=(0, source.stat().st_mtime_ns))     # for a transfer that continues

    @staticmethod
    def _patch(path: Path, words: list[str]) -> None:
        done = subprocess.run([find_tool("patchelf") or "patchelf", *words, path],
                              capture_output=True, text=True)
        if done.returncode:
            raise Failed(f"patchelf cannot change a copy of {path.name}: {done.stderr.strip()}")


def _beside(program: Path, *patterns: str) -> Path | None:
    """The callers name the places of jobs/launch/script.c."""
    return next((path.resolve() for pattern in patterns
                 for path in sorted(program.parent.glob(pattern))), None)


def library_of(program: Path) -> Path:
    if library := _beside(program, "libviaduct.so.1", "../lib*/libviaduct.so.1",
                          "../lib/*-gnu/libviaduct.so.1"):
        return library
    raise Failed(f"there is no libviaduct.so.1 beside {program}; build or install it")


def viaduct_kit(program: Path, tools: Mapping[str, Path]) -> Kit:
    """This build of Viaduct, from a clone, an installation, a bundle or a wheel."""
    binaries = {"bin/viaduct": program, "lib/libviaduct.so.1": library_of(program),
                **{f"bin/{name}": path for name, path in tools.items()}}
    for name in "viaduct-preload.so", "viaduct-cuda.so":
        if plugin := _beside(program, f"build/release/plugins/{name}", f"../lib/viaduct/{name}"):
            binaries[f"lib/viaduct/{name}"] = plugin
    sources = {path.relative_to(PACKAGE): path for path in PACKAGE.rglob("*")
               if path.suffix in (".py", ".env")}
    return Kit("viaduct", binaries, {
        f"lib/viaduct/python/viaduct/{name}": path
        for name, path in sources.items() if name.parts[0] != "bundle"})
