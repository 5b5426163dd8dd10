"""Keeps the older saves of a returning site from travelling, unless a process waits for one.

As a program, it runs a rank's parent in which they are held while GATE exists: held_saves.py GATE.
"""
import os
import runpy
import sys

from viaduct.torchrun.folder.contents.catalog import READER, Catalog


def holding(is_held, wanted=Catalog.wanted):
    def held(catalog, *arguments):
        return (item for item in wanted(catalog, *arguments) if item.needs[READER]
                or item.key not in catalog.deferred or not is_held())
    return held


if __name__ == "__main__":
    gate = sys.argv.pop(1)
    Catalog.wanted = holding(lambda: os.path.exists(gate))
    runpy.run_module("viaduct.torchrun", run_name="__main__", alter_sys=True)
