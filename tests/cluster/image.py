"""Builds an image without a registry: Viaduct, Debian's Python, busybox, and their libraries."""
import hashlib
import io
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

NAME = "registry.example.org/team/train:1"
PYTHON = Path("/usr/bin/python3")


def _add_text(archive, name, data):
    entry = tarfile.TarInfo(name)
    entry.size = len(data)
    archive.addfile(entry, io.BytesIO(data))


def _add_link(archive, name, target):
    entry = tarfile.TarInfo(name)
    entry.type, entry.linkname = tarfile.SYMTYPE, target
    archive.addfile(entry)


def _layer(installed, files):
    modules = Path("/usr/lib") / PYTHON.resolve().name
    linked = subprocess.check_output(
        ["ldd", installed / "bin/viaduct", installed / "lib/viaduct/viaduct-preload.so", PYTHON,
         *modules.glob("lib-dynload/*.so")], text=True)
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        archive.add(installed, "usr/local")
        archive.add(modules, filter=lambda entry: None if "/config-" in entry.name else entry)
        for path in {*re.findall(r"(/\S+) \(0x", linked), str(PYTHON)}:
            archive.add(Path(path).resolve(), path)
        archive.add(shutil.which("busybox"), "bin/busybox")
        for name in "cat", "rm", "sh", "sleep":
            _add_link(archive, f"bin/{name}", "busybox")
        for name, text in files.items():
            _add_text(archive, name, text.encode())
    return layer.getvalue()


def write(path, installed, files):
    """In the format of `docker save`. installed: Viaduct's prefix. files: more texts, by path.

    The image's own command only sleeps, so the image also serves for the sandbox of each pod.
    """
    layer = _layer(installed, files)
    config = {"architecture": "amd64", "os": "linux",
              "config": {"Env": ["PATH=/usr/local/bin:/usr/bin:/bin"], "Cmd": ["sleep", "inf"]},
              "rootfs": {"type": "layers",
                         "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}}
    manifest = [{"Config": "config.json", "RepoTags": [NAME], "Layers": ["layer.tar"]}]
    with tarfile.open(path, "w") as archive:
        _add_text(archive, "layer.tar", layer)
        _add_text(archive, "config.json", json.dumps(config).encode())
        _add_text(archive, "manifest.json", json.dumps(manifest).encode())
