"""The parts of features.py that time saves, exports and the registry."""
from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import sys
import tempfile
from pathlib import Path

from features_runs import SCRIPT, train_alone
from features_table import SCALES, Cost, Job, Loopback, Table, command
from one_world import PATIENCE_S, VIADUCT, harness

LARGE_BYTES, USUAL_FILES, SMALL_BYTES = 31_000_000, 170, 1_300
USUAL_LAYERS = 4
COPY_BY_HAND = ('cp -r "$0" "$1" && find "$1" -type f -exec sync {} + '
                '-exec openssl dgst -sha256 {} +')


class Saver(Job):
    site_ranks = 1
    _numbers = itertools.count()

    def _newest_copy(self) -> str:
        return min(max((each.name for each in self.folder.glob(f"*/ckpt/{site}/step-*[0-9]")),
                       default="") for site in "ab")

    def save(self, files: int, file_bytes: int) -> Cost:
        """Lasts until both sites have a copy."""
        def work() -> None:
            self.ask("save", name)
            harness.wait_for(lambda: self._newest_copy() > before, PATIENCE_S, 0.01,
                             running=self.processes)
        name, before = str(next(self._numbers)), self._newest_copy()
        self.ask("draw", files, file_bytes)
        cost = self.cost(work)
        assert len({path for path, count in self.ask("count", name) if count == files}) == 2
        return cost

    def save_by_hand(self, files: int, file_bytes: int) -> Cost:
        """Then makes one copy that is durable and has checksums."""
        self.ask("draw", files, file_bytes)
        saved = self.cost(lambda: self.ask("save", "new"))
        copied = command("sh", "-c", COPY_BY_HAND, "out/new", "copy", cwd=self.folder)
        for name in "out/new", "copy":
            shutil.rmtree(self.folder / name)
        return Cost(saved.wall_s + copied.wall_s, (saved.cpu_s or 0) + (copied.cpu_s or 0))


def saves(table: Table) -> None:
    def compare(feature: str, size: str, turns: int, files: int, file_bytes: int) -> None:
        table.compare(feature, size, turns, lambda: ours.save(files, file_bytes), {
            "torchrun, cp, sync, hash": lambda: plain.save_by_hand(files, file_bytes)})

    with contextlib.ExitStack() as stack:
        ours, plain = (stack.enter_context(Saver(Loopback())) for _ in range(2))
        ports = harness.free_ports(2)
        ours.viaduct(ports[0], None, checkpoint={"folder": "out"})
        plain.torchrun(ports[1])
        for job in ours, plain:
            job.ask("ddp", 2)
            job.ask("repeat", 3)
        ours.save(1, SMALL_BYTES)
        for files in (USUAL_FILES * scale for scale in SCALES):
            compare("save of small files", f"{files} files", 2, files, SMALL_BYTES)
            compare("small save beside those", f"{2 * files} files", 3, 1, SMALL_BYTES)
        for size_bytes in (LARGE_BYTES * scale for scale in SCALES):
            compare("save of one file", f"{size_bytes / 1e6:.0f} MB", 2, 1, size_bytes)


def _exports(table: Table, folder: Path, size: str) -> None:
    run, here = train_alone(folder, "model"), functools.partial(command, cwd=folder)
    for kind, keys in (("safetensors", []),
                       ("onnx", [f"export.script={SCRIPT}", "export.to=[onnx]"])):
        table.compare(f"export to {kind}", size, 1,
                      functools.partial(here, VIADUCT, "export", run, *keys),
                      {"a script with PyTorch": functools.partial(here, sys.executable, SCRIPT,
                                                                  "convert", kind)})


def _registry(table: Table, folder: Path, size: str) -> None:
    """Each turn registers the ONNX export under a new name."""
    def each_turn(*words: str) -> Cost:
        name = f"m{next(numbers[words[0]])}"
        return command(VIADUCT, "models", *(each.format(name) for each in words), cwd=folder)

    numbers = {"register": itertools.count(), "promote": itertools.count()}
    by_hand = functools.partial(command, "sh", "-c", COPY_BY_HAND, "run/export/float/.", "copy",
                                cwd=folder)
    for words in ("register", "run", "--model", "{}"), ("promote", "{}", "1"):
        table.compare(f"models {words[0]}", size, 3, functools.partial(each_turn, *words),
                      {"cp, sync, hash": by_hand})
    for verb, tool in ("ls", ["ls", "-l"]), ("verify", ["openssl", "dgst", "-sha256"]):
        table.compare(f"models {verb}", size, 3,
                      functools.partial(command, VIADUCT, "models", verb, cwd=folder),
                      {f"{tool[0]} of all files": functools.partial(
                          command, "find", folder / "models", "-type", "f", "-exec", *tool, "{}",
                          "+")})


def models(table: Table) -> None:
    for layers in (USUAL_LAYERS * scale for scale in SCALES):
        os.environ["BENCH_LAYERS"] = str(layers)
        with tempfile.TemporaryDirectory() as name:
            _exports(table, Path(name), f"{layers} layers")
            _registry(table, Path(name), f"{layers} layers")
