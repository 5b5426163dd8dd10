"""Folders of a hub's sites with copies of a program's folder, and their uploaders. No training."""
import ctypes
import hashlib
import json
import os
import random
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from unittest import mock

import harness
from store.faults import ckpt, listed

from viaduct.common.native import hdf5

SITES = "ab"


def content(seed, size_bytes=9000):
    return random.Random(seed).randbytes(size_bytes)


def named(*contents):
    return {f"state-file-{hashlib.sha256(data).hexdigest()}": data for data in contents}


def new_key(path):
    subprocess.run(["age-keygen", "-o", path], check=True, capture_output=True)
    return path


def downloaded(address, key=None):
    """The plain files of the program in a stored copy."""
    with tempfile.TemporaryDirectory() as folder:
        ckpt("download", address, f"{folder}/got")
        return {path.name.partition(".")[0]:
                subprocess.check_output(["age", "-d", "-i", key, path]) if key
                else path.read_bytes() for path in Path(folder).glob("got/state-*")}


def stored(address, key=None):
    return {(copy["step"], copy["site"]): downloaded(copy["path"], key) for copy in listed(address)}


class Site:
    """members: the sites that hold each copy."""

    def __init__(self, folder, name, address, keep=1, key=None, members=None):
        self.dir, self.name, self.address = folder / name, name, address
        self.copies, self.keep, self.members = self.dir / "ckpt" / name, keep, members or name
        self.key = None
        for made in self.copies / ".new-pool", self.dir / "state/tls", self.dir / "log":
            made.mkdir(parents=True)
        (self.dir / "state/job").write_text("0123456789abcdef" * 2)
        (self.dir / "spec.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "pool", "parallel": "torchrun", "export": None,
            "worker": {"program": "true"}, "coordinator": {"door": "hub"},
            "checkpoint": {"folder": "out", "keep": keep, "to": [address]},
            "sites": [{"name": "hub", "ranks": 0, "door": "127.0.0.1:1"},
                      *({"name": each, "via": "join"} for each in SITES)]}))
        if key:
            self.rekey(key)

    def rekey(self, key, *words, code=0, **variables):
        done = harness.viaduct("rekey", self.dir, key, *words, env=harness.environment(**variables))
        assert done.returncode == code, done.stderr
        self.key = key

    def draft(self, step, files):
        folder, suffix = self.copies / f".new-{step}", ".age" if self.key else ""
        folder.mkdir()
        for name, data in files.items():
            earlier = next(self.copies.glob(f"step-*/{name}*"), None)
            if earlier and name.startswith("state-file-"):
                os.link(earlier, folder / (name + suffix))
            elif self.key:
                subprocess.run(["age", "-e", "-i", self.key, "-o", folder / (name + suffix)],
                               input=data, check=True)
            else:
                (folder / name).write_bytes(data)
        label = {"round": step, "members": [[name, 1] for name in self.members]}
        with (mock.patch.dict(os.environ, VIADUCT_RUN=str(self.dir)),
              mock.patch.object(hdf5, "_site_index", lambda: 1 + SITES.index(self.name))):
            hdf5.write(folder, [hdf5.Entry("viaduct.folder", (1,), "fp32", True)],
                       lambda _entry, _first, count, at: ctypes.memset(at, 0, 4 * count),
                       sorted(os.listdir(folder)),
                       {"step": step, "generation": 1, "script": {"folder": 1, "label": label}})

    def publish(self, step):
        (self.copies / f".new-{step}").rename(self.copies / f"step-{step:08}")
        for old in sorted(self.copies.glob("step-*"))[:-self.keep]:
            shutil.rmtree(old.rename(self.copies / ".old-copy"))

    def save(self, step, files):
        self.draft(step, files)
        self.publish(step)

    def follow(self, program=harness.PROGRAM, **variables):
        return subprocess.Popen([program, "uploader", "--run", self.dir, "--store", self.address],
                                env=harness.environment(**variables))

    def end(self):
        (self.dir / "state/uploads-end").touch()

    def upload(self, **how):
        """One attempt. Returns the exit code."""
        self.end()
        return self.follow(**how).wait(300)

    def has_stored(self, step):
        return any(event["step"] == step for event in harness.events(self.dir, "stored"))


def read_bytes(process):
    """From files and sockets, with its children that have ended."""
    return int(re.findall(r"rchar: (\d+)", Path(f"/proc/{process.pid}/io").read_text())[0])
