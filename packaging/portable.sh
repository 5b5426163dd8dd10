#!/usr/bin/env bash
# Builds the wheel and the bundle for glibc 2.28 into build/portable, in a copy of the sources.
set -eu
. packaging/conda.sh
out=build/portable

# Open MPI and rdma-core give only headers: the host's libraries are used.
use_conda "$out/conda" gcc=16 openssl=3 libuv libsqlite jansson xxhash yaml 'hdf5=1.14=nompi*' \
    libhwloc pcre2 libunistring zlib cmocka openmpi=4.1 rdma-core
packaging/copy_sources.sh "$out/source"
rm -f "$out"/viaduct*
CFLAGS=-g0 BUNDLE_LIBS=$conda/lib AUDITWHEEL_PLAT=manylinux_2_28_$(uname -m) \
    make --no-print-directory -C "$out/source" MODE=release wheel bundle

needs=$(cat "$out"/source/build/bundle/viaduct-*/share/doc/viaduct/glibc)
if ! printf '%s\n' "$needs" GLIBC_2.28 | sort -VC; then
    echo "make portable: the bundle needs $needs, not GLIBC_2.28" >&2
    exit 1
fi
mv "$out"/source/build/{wheel/*.whl,bundle/*.tar.zst} "$out"
ls "$out"/viaduct*
