#!/usr/bin/env bash
# needed.sh LICENCES FILE...: prints "soname package version path" for each shared library that the
# files load, except glibc's, and copies the licences of the packages into the folder LICENCES.
# BUNDLE_LIBS: the lib folder of a conda environment, if the libraries are not the system's.
set -eu
licences=$1
shift
mkdir -p "$licences"

of_debian() {
    local package
    package=$(awk -F ': ' -v new="$1" -v old="${1#/usr}" \
        '$2 == new || $2 == old {sub(/:.*/, ""); print; exit}' <<<"$owners")
    [ -n "$package" ] || { echo "- -"; return; }
    install -m 644 "/usr/share/doc/$package/copyright" "$licences/$package"
    dpkg-query -W -f='${Package} ${Version}\n' "$package" | head -1
}

of_conda() {
    local record package
    record=$(grep -lF "\"lib/${1##*/}\"" "$BUNDLE_LIBS"/../conda-meta/*.json | head -1)
    [ -n "$record" ] || { echo "$1 is not of the environment in $BUNDLE_LIBS" >&2; return 1; }
    field() { sed -n "s/^ *\"$1\": \"\(.*\)\",\?$/\1/p" "$record" | head -1; }
    package=$(field name)
    {
        field license
        find "$(field extracted_package_dir)/info" -path '*/info/licenses/*' -type f -print0 |
            sort -z | xargs -0 -r cat
    } >"$licences/$package"
    echo "$package $(field version)"
}

glibc='^(ld-linux.*|lib(c|m|dl|rt|pthread|resolv|util|anl|mvec|nss_.*|BrokenLocale)\.so.*)$'
loaded=$(LD_LIBRARY_PATH=${BUNDLE_LIBS:-${LD_LIBRARY_PATH:-}} ldd "$@")
if grep 'not found' <<<"$loaded" >&2; then exit 1; fi
libraries() { sed -n 's|^\s*\(\S*\) => \(/.*\) (0x.*|\1 \2|p' <<<"$loaded" | sort -u -k1,1; }
# One search, since each reads all of dpkg's lists. They have some files by where /lib used to be.
owners=$(libraries | cut -d' ' -f2- | xargs -rd '\n' realpath | sed 'p; s|^/usr||' |
    xargs -rd '\n' dpkg-query -S 2>/dev/null) || true
libraries |
    while read -r soname path; do
        ! [[ $soname =~ $glibc ]] || continue
        real=$(realpath "$path")
        if [ -n "${BUNDLE_LIBS:-}" ]; then
            origin=$(of_conda "$real")
        else
            origin=$(of_debian "$real")
        fi
        echo "$soname $origin $real"
    done
