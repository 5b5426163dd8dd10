"""hub_job.py with transfers of many windows, which stand still while GATES/stall-SITE exists.

Each transfer that gets so far adds a byte to GATES/transfers-SITE.
"""
from __future__ import annotations

import os
import runpy
import sys
import time
from pathlib import Path

from viaduct.common import chunks
from viaduct.loop.checkpoint import fetcher

GATES, SITE = Path(sys.argv[1]), os.environ["VIADUCT_SITE"]
take = fetcher._Lines.take


def stalling(lines: fetcher._Lines, subject: str, index: int) -> bytes:
    if (subject, index) == ("piece", 1):
        with (GATES / f"transfers-{SITE}").open("a") as file:
            file.write("x")
        while (GATES / f"stall-{SITE}").exists() and not lines._stop.is_set():
            lines.posts[0].take(fetcher.DONOR, b"nothing", 0)      # raises after a loss
            time.sleep(0.05)
    return take(lines, subject, index)


chunks.CHUNK_BYTES_MAX, chunks.WINDOW_BYTES_MAX, fetcher._Lines.take = 8192, 64 * 8192, stalling
runpy.run_path(str(Path(__file__).with_name("hub_job.py")))
