#!/usr/bin/env bash
# copy_sources.sh FOLDER: makes FOLDER a copy of the tree as it stands, for a build with another
# compiler. FOLDER/build stays, and files keep their times, so that make builds only what changed.
set -euo pipefail
mkdir -p "$1"
find "$1" -mindepth 1 -maxdepth 1 ! -name build -exec rm -rf {} +
tar -c --format=posix --exclude=__pycache__ --anchored --exclude=./{.git,build,runs,viaduct} \
    --exclude='./libviaduct.so*' --exclude-tag-all=pyvenv.cfg . | tar -x -C "$1"
