"""`python -m viaduct.shrink needs` prints what VIADUCT_SHRINK needs and this Python lacks."""
from __future__ import annotations

import argparse

from .wishes import from_environment

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m viaduct.shrink")
    parser.add_argument("verb", choices=["needs"])
    parser.parse_args()
    for line in from_environment().missing():
        print(line)
