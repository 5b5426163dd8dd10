"""Tells of a FileStore that a program uses by itself. It reaches only ranks that share its disk."""
from __future__ import annotations

import sys
from typing import Any, Callable

from .. import patches
from . import channel


def _read(original: Callable[..., Any], store: Any, *arguments: Any, **keywords: Any) -> Any:
    # Behind the frame of patches.wrap. PyTorch's groups use the run's store in its place.
    if not sys._getframe(2).f_globals.get("__name__", "").startswith(("torch.", "viaduct.")):
        channel.notice("file_store", (
            f"the program reads the FileStore {store.path}, which lacks what ranks at sites with "
            "another disk have put there. A TCPStore at MASTER_ADDR spans all sites"))
    return original(store, *arguments, **keywords)


def install() -> None:
    for name in patches.FILE_STORE_READS:
        patches.wrap(name, _read, optional=True)
