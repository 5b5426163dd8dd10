# shellcheck shell=bash
# Sourced from the top folder: builds for glibc 2.28 on any newer Linux, with a compiler and
# libraries of conda-forge.

# FOLDER PACKAGE...: installs the packages below FOLDER, and exports what make needs to use them.
use_conda() {
    local top arch platform
    top=$(realpath -m "$1") arch=$(uname -m) platform=linux-${arch/x86_64/64}
    shift
    # Libraries look for their configuration below the prefix that they were installed for. On a
    # user's machine that must be a folder which nobody can create without root.
    local prefix=/nonexistent
    conda=$top$prefix
    if [ "$(cat "$top/packages" 2>/dev/null)" != "$*" ]; then
        command -v micromamba >/dev/null || {
            echo "viaduct: this needs micromamba in PATH: one file, which needs no root. With" \
                "conda: conda install -c conda-forge micromamba" >&2
            return 1
        }
        rm -rf "$conda"
        CONDA_OVERRIDE_GLIBC=2.28 micromamba create -q -y --override-channels -c conda-forge \
            -p "$conda" --relocate-prefix "$prefix" "sysroot_$platform=2.28" \
            "${@/#gcc=/gcc_impl_$platform=}" || return 1
        echo "$*" >"$top/packages"
    fi
    export CC=$conda/bin/$arch-conda-linux-gnu-gcc
    export CFLAGS='' CPPFLAGS="-isystem $conda/include"
    export LDFLAGS="-L$conda/lib -Wl,-rpath-link,$conda/lib"
    export PKG_CONFIG_PATH='' PKG_CONFIG_LIBDIR=$conda/lib/pkgconfig PKG_CONFIG_SYSROOT_DIR=$top
}
