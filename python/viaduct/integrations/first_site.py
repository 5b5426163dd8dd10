"""Lets a site become the first only if its script has run the set-up of a main process.

Scripts open files and trackers under `if is_main_process` before their loop, and use them under the
same test later. So a site that was told no before its loop starts again when it becomes the first.
"""
from __future__ import annotations

from pathlib import Path

from ..adapter import Hooks, launch


class FirstSite:
    """Tells the restarted script through an empty file that its site is the first.

    The file lasts only until that script's loop. At any later start, another site may be the first.
    """

    def __init__(self, run_folder: str) -> None:
        self._mark = Path(run_folder, "state", f"first-{launch().site}")
        self._is_marked = self._mark.exists()
        self._has_skipped_set_up = False
        self.hooks: Hooks | None = None     # from the start of the loop

    def answer(self, is_first: bool) -> bool:
        """Returns what the script is told. is_first: by the spec, or by the sites that train."""
        if self.hooks is None:
            self._has_skipped_set_up |= not (is_first or self._is_marked)
            return is_first or self._is_marked
        if self._is_marked:     # all ranks have read it before they joined
            self._mark.unlink(missing_ok=True)
            self._is_marked = False
        if is_first and self._has_skipped_set_up:
            self._mark.touch(0o600)
            self.hooks.restart("this site now has the main process, whose set-up it had skipped")
        return is_first
