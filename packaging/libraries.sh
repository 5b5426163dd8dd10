#!/usr/bin/env bash
# The system libraries that the build needs. COMPILER is the compiler's command with its flags.
#   libraries.sh apt|dnf         prints their packages
#   libraries.sh find COMPILER   prints for each its pkg-config name, or -l flags, or "missing"
#   libraries.sh check COMPILER  fails with the commands that install what is missing
set -u

# pkg-config names | header | libraries | apt | dnf
table='libuv|uv.h|uv|libuv1-dev|libuv-devel
openssl|openssl/ssl.h|ssl crypto|libssl-dev|openssl-devel
sqlite3|sqlite3.h|sqlite3|libsqlite3-dev|sqlite-devel
jansson|jansson.h|jansson|libjansson-dev|jansson-devel
libxxhash|xxhash.h|xxhash|libxxhash-dev|xxhash-devel
libpcre2-8|pcre2posix.h|pcre2-8|libpcre2-dev|pcre2-devel
libunistring|unistr.h|unistring|libunistring-dev|libunistring-devel
yaml-0.1|yaml.h|yaml|libyaml-dev|libyaml-devel
hdf5-serial hdf5|hdf5.h|hdf5|libhdf5-dev|hdf5-devel
hwloc|hwloc.h|hwloc|libhwloc-dev|hwloc-devel
zlib|zlib.h|z|zlib1g-dev|zlib-devel'

# NAMES HEADER LIBRARIES. Some systems have no .pc file for a library, as RHEL 8 for HDF5.
locate() {
    local name
    for name in $1; do
        pkg-config --exists "$name" 2>/dev/null && echo "$name" && return
    done
    echo "#include <$2>" | "${compiler[@]}" -E -x c - >/dev/null 2>&1 && echo "-l${3// / -l}"
}

# The source is C23 with #embed.
is_new_enough() {
    printf '#if __GNUC__ < 16 && __clang_major__ < 22\n#error\n#endif\n' |
        "${compiler[@]}" -E -x c - >/dev/null 2>&1
}

check() {
    local lacking=() apt=() dnf=() machine
    if ! machine=$("${compiler[@]}" -dumpmachine 2>/dev/null); then
        lacking+=("a C compiler (${compiler[0]})") apt+=(gcc libc6-dev) dnf+=(gcc)
    elif [[ $machine != x86_64-*linux* && $machine != aarch64-*linux* ]]; then
        echo "viaduct: builds for Linux on x86-64 and aarch64, not for $machine" >&2
        return 1
    elif ! is_new_enough; then
        cat >&2 <<END
viaduct: the build needs GCC 16 or newer, but ${compiler[0]} is $("${compiler[@]}" -dumpversion).
Install it and name it, as with: export CC=gcc-16
Clang 22 works too. On Debian 12: apt-get install clang-22 && export CC=clang-22
With micromamba, \`make portable\` builds a wheel with a compiler of its own.
END
        return 1
    fi
    while IFS='|' read -r names header libraries deb rpm; do
        locate "$names" "$header" "$libraries" >/dev/null ||
            lacking+=("${names##* }") apt+=("$deb") dnf+=("$rpm")
    done <<<"$table"
    [ ${#lacking[@]} -gt 0 ] || return 0
    command -v pkg-config >/dev/null ||
        lacking+=(pkg-config) apt+=(pkg-config) dnf+=(pkgconf-pkg-config)
    cat >&2 <<END
viaduct: cannot build without: ${lacking[*]}. As root, run:
  Debian, Ubuntu:     apt-get install ${apt[*]}
  RHEL, Rocky, Alma:  dnf install ${dnf[*]}
On RHEL and its like, first: dnf install epel-release && crb enable
For a library in another folder, set PKG_CONFIG_PATH, or CPPFLAGS and LDFLAGS.
END
    return 1
}

compiler=("${@:2}")
case ${1:-} in
    apt) cut -d'|' -f4 <<<"$table" | xargs ;;
    dnf) cut -d'|' -f5 <<<"$table" | xargs ;;
    find)
        is_new_enough || echo missing
        while IFS='|' read -r names header libraries _; do
            locate "$names" "$header" "$libraries" || echo missing
        done <<<"$table" ;;
    check) check ;;
    *) echo "usage: libraries.sh apt|dnf|find|check [COMPILER]" >&2; exit 2 ;;
esac
