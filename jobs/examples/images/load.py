"""32 clients send the test photos until SIGTERM or Ctrl-C. usage: load.py HOST:PORT

No client repeats a request. The exit code is 1 if a request has failed.
"""
from __future__ import annotations

import itertools
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from classify import classify

CLIENTS = 32
PAUSE_S = 0.5       # between two requests of a client
FILES = sorted(Path(__file__).with_name("photos").glob("test/*/*.jpg"))
over = threading.Event()
answers: list[tuple[str, bool]] = []        # the version, and whether it was right
failures: list[str] = []


def client(number: int) -> None:
    server = HTTPConnection(sys.argv[1], timeout=60)
    for path in itertools.islice(itertools.cycle(FILES), number * len(FILES) // CLIENTS, None):
        try:
            name, version = classify(server, path)
            answers.append((version, name == path.parent.name))
        except (OSError, HTTPException) as why:
            failures.append(repr(why))
            server.close()
        if over.wait(PAUSE_S):
            return


for signo in signal.SIGINT, signal.SIGTERM:
    signal.signal(signo, lambda *_: over.set())
with ThreadPoolExecutor(CLIENTS) as pool:
    list(pool.map(client, range(CLIENTS)))
for version in sorted({version for version, _ in answers}):
    right = [is_right for by, is_right in answers if by == version]
    print(f"version {version}: {len(right)} answers, {100 * sum(right) / len(right):.0f} % right")
print(f"{len(failures)} failed requests", *failures[:3], sep="\n")
sys.exit(1 if failures or not answers else 0)
