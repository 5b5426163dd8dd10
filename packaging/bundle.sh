#!/usr/bin/env bash
# bundle.sh: lays BUNDLE/viaduct-VERSION out as a prefix of its own, adds every shared library that is not glibc's with its licence, and packs it: the
# same bytes from the same sources and libraries. SOURCE_DATE_EPOCH: the date of all files, else the last commit's.
# BUNDLE_LEVEL: zstd's level of compression.
set -eu
name=viaduct-$VERSION packed=$BUNDLE/viaduct-$VERSION-$(uname -m).tar.zst
root=$BUNDLE/$name
command -v zstd >/dev/null || { echo "make bundle: zstd is missing: apt-get install zstd, or dnf install zstd" >&2; exit 1; }
rm -rf "$root" "$packed"
DESTDIR='' PREFIX=$(realpath -m "$root") LIBDIR=$(realpath -m "$root")/lib PC_PREFIX="\${pcfiledir}/../.." \
    PROGRAM=$BUNDLE/made/viaduct LIBRARY=$BUNDLE/made/libviaduct.so PLUGINS=$BUNDLE/made packaging/install.sh install >/dev/null
rm -r "$root/lib/systemd"   # its paths are a system's

# tests/gpu/run.sh and bench/gpu.sh find their files at the same paths as in the repository.
read -ra programs <<<"$GPU_PROGRAMS"
cp --parents -t "$root" tests/gpu/*.* tests/e2e/{harness,net}.py bench/*.* \
    jobs/examples/*.yaml jobs/examples/gpt/*.* "${programs[@]}"
ln -s lib/viaduct/python "$root/python"
for program in "${programs[@]}"; do strip -R .note.gnu.build-id "$root/$program"; done

# glibc is the host's: it must fit the kernel, and the program names its loader. MPI too: the plugin is loaded only inside a world of the host's MPI.
needed=$(packaging/needed.sh "$root/share/doc/viaduct/licences" "$BUNDLE/made/viaduct" "$BUNDLE/made/libviaduct.so" "${programs[@]}")
while read -r soname package version path; do
    install -m 755 "$path" "$root/lib/$soname"
    echo "$soname $package $version"
done <<<"$needed" >"$root/share/doc/viaduct/libraries"

needs=$(find "$root/bin" "$root/lib" -type f -exec objdump -T {} + 2>/dev/null | grep -oE 'GLIBC_[0-9.]+' | sort -uV | tail -1)
echo "$needs" >"$root/share/doc/viaduct/glibc"
date=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y lib/base/base.h)}
tar -C "$BUNDLE" --format=gnu --sort=name --mtime="@$date" --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX -cf - "$name" | zstd -q -T1 "-${BUNDLE_LEVEL:-12}" -f -o "$packed"
echo "$packed: $(stat -c %s "$packed") bytes, $(wc -l <"$root/share/doc/viaduct/libraries") libraries; the host needs glibc ${needs#GLIBC_} or newer"
