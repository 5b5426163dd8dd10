#!/usr/bin/env bash
# Installed, and as a bundle in a root that holds glibc and nothing else. Prints TAP.
cd "$(dirname "$0")/../.." || exit 1
. tests/pins.sh
exec python3 tests/e2e/packaging.py
