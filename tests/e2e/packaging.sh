#!/usr/bin/env bash
# alone: it asks make to install and to bundle the program that the others run
# Installed, and as a bundle in a root that holds glibc and nothing else. Prints TAP.
cd "$(dirname "$0")/../.." || exit 1
. tests/pins.sh
exec python3 tests/e2e/packaging.py
