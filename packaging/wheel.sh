#!/usr/bin/env bash
# Builds the wheel of pyproject.toml into build/wheel. auditwheel adds the libraries that it needs,
# under names of their own, and tags it with the oldest glibc that it runs on.
# PYTHON: 3.9 or newer. PACKAGING_VENV: where the tools are installed.
# BUNDLE_LIBS: see needed.sh. AUDITWHEEL_PLAT: a tag that must hold.
set -eu
tools=${PACKAGING_VENV:-$PWD/build/venv-packaging} work=build/wheel-work python=${PYTHON:-python3}

if [ ! -x "$tools/bin/auditwheel" ]; then
    if ! "$python" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 9))' 2>/dev/null; then
        echo "make wheel needs Python 3.9 or newer with venv: apt-get install python3-venv," \
            "or dnf install python3.11 and make wheel PYTHON=python3.11" >&2
        exit 1
    fi
    "$python" -m venv "$tools"
    "$tools/bin/python" -m pip install -q 'hatchling>=1.27' 'auditwheel>=6.4' patchelf
fi

rm -rf "$work" build/wheel
packaging/needed.sh "$work/licences" build/wheel-files/{bin/viaduct,lib/libviaduct.so.1} >/dev/null
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
VIADUCT_WHEEL_LICENCES=$work/licences "$tools/bin/python" -m hatchling build -t wheel -d "$work"

# The MPI plugin must use the MPI that started the job.
AUDITWHEEL_LD_LIBRARY_PATH=${BUNDLE_LIBS:-} PATH=$tools/bin:$PATH \
    auditwheel repair --only-plat --exclude 'libmpi.so.*' -w build/wheel "$work"/*.whl \
    >"$work/log" 2>&1 || { cat "$work/log" >&2; exit 1; }
rm -rf "$work"
wheel=$(echo build/wheel/*.whl)
glibc=$(sed -n 's/.*manylinux_\([0-9]*\)_\([0-9]*\)_.*/\1.\2/p' <<<"$wheel")
echo "$wheel: $(stat -c %s "$wheel") bytes; the host needs glibc $glibc or newer"
