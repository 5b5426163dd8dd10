"""Lets the loggers that write files go on after a restart. They would begin a new version."""
from __future__ import annotations

import contextlib
import csv
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch import Trainer

SEALED_BYTES = 64 << 10     # of a longer file, a seal has only the number of lines
KEPT = ".metrics.kept"      # a hard link: a logger with a fixed version deletes its file at a start


class _Table:
    """Follows a CSV file. It only grows, until a new column makes Lightning write it again."""

    def __init__(self) -> None:
        self._columns = self._size_bytes = self._lines = 0
        self._rows = b""
        self._is_linked = False

    def save(self, writer: Any) -> dict[str, object]:
        path = Path(writer.metrics_file_path)
        size_bytes = path.stat().st_size if path.exists() else 0
        if len(writer.metrics_keys) != self._columns or size_bytes < self._size_bytes:
            self._columns, self._size_bytes, self._lines = len(writer.metrics_keys), 0, 0
            self._rows, self._is_linked = b"", False
        if size_bytes > self._size_bytes:
            with path.open("rb") as file:
                file.seek(self._size_bytes)
                new = file.read(size_bytes - self._size_bytes)
            self._size_bytes, self._lines = size_bytes, self._lines + new.count(b"\n")
            self._rows = self._rows + new if size_bytes <= SEALED_BYTES else b""
        if size_bytes > SEALED_BYTES and not self._is_linked:
            self._is_linked = True
            with contextlib.suppress(OSError):      # a restart tells if it lacks the rows
                path.with_name(KEPT).unlink(missing_ok=True)
                os.link(path, path.with_name(KEPT))
        return {"rows": self._rows, "lines": self._lines}


def _first_lines(folder: str, count: int) -> bytes:
    """Nothing if some are gone."""
    for name in KEPT, "metrics.csv":
        with contextlib.suppress(OSError):
            lines = Path(folder, name).read_bytes().split(b"\n", count)
            if len(lines) > count:
                return b"\n".join([*lines[:count], b""])
    return b""


class Logs:
    """Of the rank that writes. The others have no state."""

    def __init__(self, trainer: Trainer, pl: ModuleType, site: str,
                 tell: Callable[[str, str], None]) -> None:
        self._trainer, self._site, self._tell = trainer, site, tell
        self._csv = pl.loggers.CSVLogger
        self._loggers: dict[str, Any] = {
            f"{type(each).__name__}-{i}": each for i, each in enumerate(trainer.loggers)
            if isinstance(each, (self._csv, pl.loggers.TensorBoardLogger))
            and "://" not in str(each.save_dir)}
        self._tables = {name: _Table() for name in self._loggers}

    def _writing(self) -> dict[str, Any]:
        return self._loggers if self._trainer.is_global_zero else {}

    def save(self) -> dict[str, Any]:
        saved = {}
        for name, logger in self._writing().items():
            saved[name] = {"site": self._site, "version": logger.version, "folder": logger.log_dir}
            if isinstance(logger, self._csv):
                if logger.experiment.metrics:
                    logger.save()
                saved[name].update(self._tables[name].save(logger.experiment))
        return saved

    def load(self, saved: Mapping[str, Any]) -> None:
        for name, logger in self._writing().items():
            self._tables[name] = _Table()
            if name not in saved or not self._continue(logger, saved[name]):
                self._tell("log_begins_again", (
                    f"the {type(logger).__name__} of site {self._site} has only the steps from "
                    "here on. metrics.jsonl of the run has all steps"))

    def _continue(self, logger: Any, saved: Mapping[str, Any]) -> bool:
        is_own, rows = saved["site"] == self._site, saved.get("rows", b"")
        if saved.get("lines") and not rows:
            rows = _first_lines(saved["folder"], saved["lines"]) if is_own else b""
            if not rows:
                return False
        if is_own:
            self._return(logger, saved["version"], saved["folder"])
        if isinstance(logger, self._csv):
            _replace_rows(logger.experiment, rows)
            return True
        return bool(is_own)

    def _return(self, logger: Any, version: object, folder: str) -> None:
        """Unless the script has chosen another folder for a resume."""
        if not (type(version) is int and type(logger.version) is int and version != logger.version
                and os.path.isdir(folder) and folder == logger.log_dir.replace(
                    f"version_{logger.version}", f"version_{version}")):
            return
        writer = logger.experiment
        logger._version = version
        if isinstance(logger, self._csv):
            _replace_rows(writer, b"")
            writer.log_dir = folder
            writer.metrics_file_path = os.path.join(folder, writer.NAME_METRICS_FILE)
        else:
            writer.close()
            logger._experiment = None


def _replace_rows(writer: Any, rows: bytes) -> None:
    """Those of the steps that the restart repeats go."""
    path = Path(writer.metrics_file_path)
    writer.metrics = []
    writer.metrics_keys = next(csv.reader([rows.partition(b"\n")[0].decode()]))
    if rows:
        path.with_suffix(".new").write_bytes(rows)      # a kill must not cut the only copy
        path.with_suffix(".new").replace(path)
    else:
        path.unlink(missing_ok=True)
