"""Lets the loggers that write files go on after a restart. They would begin a new version."""
from __future__ import annotations

import csv
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch import Trainer


class Logs:
    """A seal has the whole CSV file: a logger with a fixed version deletes it when it starts."""

    def __init__(self, trainer: Trainer, pl: ModuleType, site: str,
                 tell: Callable[[str, str], None]) -> None:
        self._trainer, self._site, self._tell = trainer, site, tell
        self._csv = pl.loggers.CSVLogger
        self._loggers: dict[str, Any] = {
            f"{type(each).__name__}-{i}": each for i, each in enumerate(trainer.loggers)
            if isinstance(each, (self._csv, pl.loggers.TensorBoardLogger))
            and "://" not in str(each.save_dir)}
        self._rows: dict[str, bytes] = {}

    def _writing(self) -> dict[str, Any]:
        return self._loggers if self._trainer.is_global_zero else {}

    def save(self) -> dict[str, Any]:
        for name, logger in self._writing().items():
            if isinstance(logger, self._csv):
                logger.save()
                path = Path(logger.experiment.metrics_file_path)
                if path.exists() and path.stat().st_size != len(self._rows.get(name, b"")):
                    self._rows[name] = path.read_bytes()
        return {name: {"site": self._site, "version": logger.version, "folder": logger.log_dir,
                       "rows": self._rows.get(name, b"")}
                for name, logger in self._writing().items()}

    def load(self, saved: Mapping[str, Any]) -> None:
        for name, logger in self._writing().items():
            if name not in saved:
                self._tell("log_begins_again", (
                    f"the {type(logger).__name__} of site {self._site} has only the steps from "
                    "here on. metrics.jsonl of the run has all steps"))
                continue
            if saved[name]["site"] == self._site:
                self._return(logger, saved[name]["version"], saved[name]["folder"])
            if isinstance(logger, self._csv):
                self._rows[name] = saved[name]["rows"]
                _replace_rows(logger.experiment, self._rows[name])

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
        path.write_bytes(rows)
    else:
        path.unlink(missing_ok=True)
