"""Times the features of an unchanged program, at a usual size and at ten times that size.

Each row has Viaduct's time, a baseline's time from the same turns, and the median of their ratios.
`growth` is the time at ten times the size, over that at the usual size. All sites are on loopback.
"""
from __future__ import annotations

import argparse
import os
import socket
import sys
from pathlib import Path

import features_calls
import features_files
import features_runs
import one_world
from features_table import Table

PARTS = {"calls": features_calls.calls, "tensors": features_calls.tensors,
         "saves": features_files.saves, "starts": features_runs.starts,
         "long": features_runs.long_run, "models": features_files.models}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART",
                        help=f"{', '.join(PARTS)}; default: all")
    parser.add_argument("--rows", default="", help="a regular expression for the rows to time")
    parser.add_argument("--turns", type=int, help="default: 1 to 7, by the cost of a row")
    parser.add_argument("--ranks", type=int, default=1, help="per site, for calls and tensors")
    parser.add_argument("--release", type=Path,
                        help="the folder of another build, as a baseline for calls and tensors")
    given = parser.parse_args()
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(unknown)}")
    socket.setdefaulttimeout(one_world.PATIENCE_S)
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)     # pip leaves bytecode for all packages
    os.environ["VIADUCT_SPARE"] = "off"     # its imports would count as the work of a feature
    table = Table(given)
    for name in given.parts or PARTS:
        PARTS[name](table)


if __name__ == "__main__":
    main()
