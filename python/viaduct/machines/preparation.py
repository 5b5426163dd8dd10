"""Takes a machine from an empty home to a folder in which `viaduct join` can run.

Each folder that several runs share is named by a hash of its content, and gets a mark when it is
whole. A run has its own working folder, with hard links to the inputs. So a second run transfers
nothing, and finds no save of the first.
"""
from __future__ import annotations

import io
import os
import platform
import re
import tarfile
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..common.size_text import size_text
from . import fitness
from .binaries import Kit
from .cargo import Cargo, File
from .children import Tick
from .errors import Failed
from .records import Given, Start
from .ssh import Host, Say
from .transfer import TELL_S, Transfers

SPARE_BYTES = 200_000_000       # for logs and compiled modules
SHARED_S = 5


def _folder_bytes(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.rglob("*"))


class Preparation:
    """The first host gets all files. The others see them in the shared folder."""

    def __init__(self, hosts: Sequence[Host], cargo: Cargo, start: Start, given: Given, site: str,
                 run: str, tick: Tick, say: Say) -> None:
        """run: the name of the run's folder on the machine."""
        self._hosts, self._host, self._cargo, self._start = hosts, hosts[0], cargo, start
        self._site, self._tick, self._say = site, tick, say
        files = {folder: [(file.name, file.size_bytes, file.modified_s) for file in listed]
                 for folder, listed in cargo.files.items()}
        self._question = {"folder": given.folder, "run": run, "parts": list(cargo.parts)}
        self.surveys = [self._host.ask("prepare.survey", {**self._question, "files": files}),
                        *(host.ask("prepare.survey", self._question) for host in hosts[1:])]
        self._found = self.surveys[0]
        self._root, self.ready = self._found["root"], self._found["ready"]
        self.run_folder = f"{self._root}/{run}"
        self.python = f"{self._root}/{cargo.environment}/bin/python" if cargo.environment else None
        self.rsync = self._found["rsync"] or f"{self._root}/{cargo.rsync.part}/bin/rsync"
        self.transfers = Transfers(self._host, self.rsync, tick, say)

    def _lacks(self, part: str | None) -> bool:
        return part is not None and part not in self._found["whole"]

    def _missing(self, folder: str) -> list[File]:
        names = set(self._found["missing"][folder])
        return [file for file in self._cargo.files[folder] if file.name in names]

    def _kits(self) -> list[Kit]:
        """Those that must travel."""
        cargo = self._cargo
        kits = [None if self._found["rsync"] else cargo.rsync, cargo.viaduct,
                cargo.uv if self._lacks(cargo.environment) else None]
        return [kit for kit in kits if kit and self._lacks(kit.part)]

    # ---- before the transfers ----
    def needs(self) -> fitness.Needs:
        cargo, start, site = self._cargo, self._start, self._start.sites[self._site]
        sizes = [kit.size_bytes for kit in self._kits()]
        sizes += [file.size_bytes for folder in cargo.files for file in self._missing(folder)]
        if cargo.environment and self._lacks(cargo.environment):
            sizes.append(cargo.parts[cargo.environment])
        if start.saves and not self.ready:        # the folder, and one copy of it
            sizes.append(2 * _folder_bytes(Path(start.folder, start.saves)))
        return fitness.Needs(
            platform.machine(), max((kit.oldest_glibc() for kit in self._kits()), default=(2,)),
            sum(sizes) + SPARE_BYTES, site["gpus"], site["may_use_gpus"], "torch" in cargo.packages,
            cargo.cuda)

    def faults(self) -> list[tuple[str, str]]:
        needs = self.needs()
        found = [(f"{host.name}: {fault}", remedy)
                 for host, survey in zip(self._hosts, self.surveys)
                 for fault, remedy in fitness.faults(needs, survey)]
        return found + [(f"{host.name}: its folder is {survey['root']}, and not {self._root}",
                         "set the site's `folder` to a path that all hosts share")
                        for host, survey in zip(self._hosts, self.surveys)
                        if survey["root"] != self._root]

    # ---- the steps ----
    def _send_kit(self, kit: Kit) -> None:
        target = f"{self._root}/{kit.part}"
        with tempfile.TemporaryDirectory(prefix="viaduct-kit-") as folder:
            kit.write(Path(folder))
            if kit is self._cargo.rsync:
                archive = io.BytesIO()
                with tarfile.open(fileobj=archive, mode="w:gz", compresslevel=1) as packed:
                    packed.add(folder, ".")
                self._host.ask("prepare.unpack", {"folder": target}, archive.getvalue())
                return
            self.transfers.send("uv" if kit is self._cargo.uv else "Viaduct",
                                [File.at(Path(folder), name) for name in kit.files], target,
                                "--compress")
        self._host.ask("prepare.mark_whole", {"folder": target})

    def _download(self, folder: str, uv: Kit) -> list[str]:
        known = self._cargo.packages
        pins = {name: each.version for name, each in known.items() if each.is_from_index}
        # PyTorch's own index has the builds such as 2.9.0+cu128.
        backend = re.search(r"\+(cpu|cu\d+|rocm[\d.]+|xpu)$", pins.get("torch", ""))
        size = size_text(sum(known[name].size_bytes for name in pins))
        self._say(f"installs {len(pins)} packages with uv ({size})")
        request = {"uv": f"{self._root}/{uv.part}/bin/uv", "folder": folder, "pins": pins,
                   "python": self._cargo.python, "options": [f"--torch-backend={backend[1]}"]
                   if backend else [],
                   "digests": {name: known[name].code_digest for name in pins
                               if known[name].code_digest}}
        began = due = time.monotonic()
        with self._host.call("prepare.install", request) as call:
            while not call.is_done():
                self._tick()
                time.sleep(0.1)
                if time.monotonic() > due + 3 * TELL_S:
                    due = time.monotonic()
                    self._say(f"installs {len(pins)} packages with uv, for {due - began:.0f} s now")
            return [*call.result(), *(name for name in known if name not in pins)]

    def _copy_packages(self, folder: str, names: Sequence[str]) -> None:
        copied = [self._cargo.packages[name] for name in names]
        if unlisted := [each.name for each in copied if not each.files]:
            self._say(f"does not get {', '.join(unlisted)}: no index has them, and pip has not "
                      "installed them here")
        paths = [(each.folder, name) for each in copied for name in each.files
                 if os.path.isfile(os.path.join(each.folder, name))]
        commands = [Path(os.path.normpath(base / name)) for base, name in paths
                    if re.fullmatch(r"(\.\./)+bin/[^/]+", name)]
        scripts: dict[str, Any] = {}
        for path in commands:
            with open(path, "rb") as file:
                if re.match(rb"#!.*python", file.readline(4096)):
                    scripts[path.name] = file.read().decode(errors="replace")
        listed = [each.name for each in copied if each.files]
        what = "your " + (", ".join(listed) if len(listed) <= 8 else f"{len(listed)} packages")
        self.transfers.send(what, [File.at(base, name) for base, name in paths
                                   if not name.startswith("..")],
                            f"{folder}/lib/python{self._cargo.python}/site-packages", "--compress")
        self.transfers.send("their commands", [File.at(path.parent, path.name) for path in commands
                                               if path.name not in scripts], f"{folder}/bin")
        self._host.ask("prepare.finish_environment", {"folder": folder, "scripts": scripts})

    def _seed(self, copy: Path) -> None:
        target = f"{self._question['run']}/site/ckpt/{self._site}/{copy.name}"
        self._host.ask("prepare.make_folders", {"root": self._root, "folders": [target]})
        self.transfers.send(f"the checkpoint {copy.name}",
                            [File.at(copy, name) for name in os.listdir(copy)
                             if (copy / name).is_file()], f"{self._root}/{target}")

    def _check_shared(self, ready: dict[str, Any]) -> None:
        question = {key: self._question[key] for key in ("folder", "run")}
        for host in self._hosts[1:]:
            until = time.monotonic() + SHARED_S
            while host.ask("prepare.ready", question) != ready:
                if time.monotonic() > until:
                    raise Failed(f"{host.name} does not see the files of {self._host.name} in "
                                 f"{self._root}; set the site's `folder` to a path that all hosts "
                                 "share")
                self._tick()
                time.sleep(0.5)

    def run(self, copy: Path | None) -> dict[str, Any]:
        """Skips each step that is done. Returns what prepare.ready finds from now on.

        copy: a checkpoint that only an earlier machine had.
        """
        if faults := self.faults():
            raise Failed(". ".join(f"{fault}; {remedy}" for fault, remedy in faults))
        cargo, kits, root = self._cargo, self._kits(), self._root
        if kits or self._lacks(cargo.environment) or any(self._found["missing"].values()):
            folders = ["environments", *cargo.files, *(kit.part for kit in kits)]
            self._host.ask("prepare.make_folders", {"root": root, "folders": folders})
        for kit in kits:
            self._send_kit(kit)
        if cargo.uv and self._lacks(cargo.environment):
            folder = f"{root}/{cargo.environment}"
            self._copy_packages(folder, self._download(folder, cargo.uv))
        for folder, what in zip(cargo.files, ("the inputs", "your own packages")):
            self.transfers.send(what, self._missing(folder), f"{root}/{folder}")
        if copy and not self.ready:
            self._seed(copy)
        ready = {"start": self._start.id, "folder": self.run_folder, "python": self.python,
                 "rsync": self.rsync, "build": f"{root}/{cargo.viaduct.part}"}
        self._host.ask("prepare.settle", {
            "ready": ready, "cache": f"{root}/{cargo.cache}",
            "inputs": [file.name for file in cargo.inputs],
            "own": [file.name for file in cargo.own]})
        self._check_shared(ready)
        return ready
