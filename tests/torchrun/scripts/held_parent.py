"""held_parent.py GATE ARGUMENT...: a rank's parent that sends no large file until GATE exists."""
import os
import runpy
import sys
import time

from viaduct.torchrun.folder.contents.transfer import Transfer

gate, read = sys.argv.pop(1), Transfer._read


def read_later(*arguments):
    while not os.path.exists(gate):
        time.sleep(0.05)
    return read(*arguments)


Transfer._read = read_later
runpy.run_module("viaduct.torchrun", run_name="__main__")
