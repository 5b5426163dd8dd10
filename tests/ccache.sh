#!/bin/sh
# ccache.sh COMMAND...: runs it with compilers that use the cache of the tests (docs/testing.md).
export CCACHE_DIR="${TEST_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/viaduct-tests}/ccache"
# All clones share objects, so debug information may name the folder of another clone.
export CCACHE_MAXSIZE=2G CCACHE_NOHASHDIR=1
if [ -w "$CCACHE_DIR" ] || { mkdir -p "$CCACHE_DIR" && [ -w "$CCACHE_DIR" ]; }; then
    PATH=/usr/lib/ccache:$PATH
fi
exec "$@"
