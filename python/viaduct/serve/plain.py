"""The files of an encrypted version, in memory for as long as its server runs."""
from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from .errors import FAILED, ServeError
from .versions import OWN, Version


class Plain:
    """`viaduct models open` removes the files when its input ends, so also if this process dies."""

    def __init__(self, stored: Version) -> None:
        self._stored = stored
        self._process = subprocess.Popen(
            stored.opener, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            text=True, errors="surrogateescape", start_new_session=True)

    def version(self) -> Version:
        """Waits for the decryption."""
        assert self._process.stdout and self._process.stderr
        line = self._process.stdout.readline().rstrip("\n")
        if not line:
            why = self._process.stderr.read().strip().removeprefix("viaduct models: ")
            raise ServeError(why, max(self._process.wait(), FAILED))
        return replace(self._stored, folder=Path(line),
                       evaluation=self._stored.evaluation and Path(line, OWN, "evaluation"))

    def close(self) -> None:
        assert self._process.stdin
        self._process.stdin.close()
        self._process.wait()
