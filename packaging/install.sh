#!/usr/bin/env bash
# install.sh install|uninstall: what `make install` puts where, as one list that both directions walk. From the environment: DESTDIR, PREFIX, LIBDIR,
# VERSION, SONAME, BUILD (the object tree), PC_PREFIX (what viaduct.pc says instead of PREFIX: a bundle moves).
set -eu
made=$BUILD/packaging
share=$PREFIX/share
real=$SONAME.$VERSION

# MODE SOURCE TARGET; a link has its text as source. A plugin that was not built is left out.
files() {
    echo "755 ${PROGRAM:-viaduct} $PREFIX/bin/viaduct"
    echo "644 ${LIBRARY:-libviaduct.so} $LIBDIR/$real"
    echo "link $real $LIBDIR/$SONAME"
    echo "link $SONAME $LIBDIR/libviaduct.so"
    echo "644 $made/viaduct.pc $LIBDIR/pkgconfig/viaduct.pc"
    echo "644 client/viaduct.h $PREFIX/include/viaduct/viaduct.h"
    for f in viaduct-mpi.so viaduct-cuda.so; do
        echo "644 ${PLUGINS:-$BUILD/plugins}/$f $PREFIX/lib/viaduct/$f"
    done
    echo "644 ${PLUGINS:-build/release/plugins}/viaduct-preload.so $PREFIX/lib/viaduct/viaduct-preload.so"
    for f in jobs/examples/*.yaml; do echo "644 $f $share/viaduct/examples/${f##*/}"; done
    echo "644 $made/own_trainer.c $share/viaduct/examples/own_trainer.c"
    find python/viaduct -name '*.py' -o -name '*.env' -o -name py.typed | while read -r f; do echo "644 $f $PREFIX/lib/viaduct/$f"; done
    echo "644 $made/viaduct.1 $share/man/man1/viaduct.1"
    echo "644 $made/viaduct-spec.5 $share/man/man5/viaduct-spec.5"
    echo "644 $made/viaduct.bash $share/bash-completion/completions/viaduct"
    echo "644 $made/viaduct.zsh $share/zsh/site-functions/_viaduct"
    echo "644 $made/viaduct.fish $share/fish/vendor_completions.d/viaduct.fish"
    echo "644 packaging/viaduct-coordinator@.service $PREFIX/lib/systemd/system/viaduct-coordinator@.service"
    echo "644 packaging/kubernetes-hub.yaml $share/viaduct/kubernetes-hub.yaml"
    for f in packaging/monitoring/*; do echo "644 $f $share/viaduct/monitoring/${f##*/}"; done
    for f in README.md docs/concepts.md docs/limits.md docs/{guide,manual}/*.md; do echo "644 $f $share/doc/viaduct/$f"; done
}

viaduct() { LD_LIBRARY_PATH=${BUNDLE_LIBS:-${LD_LIBRARY_PATH:-}} ./viaduct "$@"; }   # BUNDLE_LIBS: see needed.sh

# What is written for this place, from the sources and from the program's own words.
make_texts() {
    viaduct help --man >"$made/viaduct.1"
    viaduct schema --man >"$made/viaduct-spec.5"
    sed 's|"client/viaduct.h"|<viaduct/viaduct.h>|' tests/e2e/own_trainer.c >"$made/own_trainer.c"
    for shell in bash zsh fish; do viaduct completion $shell >"$made/viaduct.$shell"; done
    cat >"$made/viaduct.pc" <<EOF
prefix=${PC_PREFIX:-$PREFIX}
libdir=\${prefix}${LIBDIR#"$PREFIX"}
includedir=\${prefix}/include

Name: viaduct
Description: what a training program of one's own links to join a Viaduct run
Version: $VERSION
Cflags: -I\${includedir}
Libs: -L\${libdir} -lviaduct
EOF
}

put() {
    if [ "$1" = link ]; then
        mkdir -p "$(dirname "$3")" && ln -sfn "$2" "$3"
    elif [ -e "$2" ] || [[ ${2##*/} != viaduct-*.so ]]; then
        install -D -m "$1" "$2" "$3"
    fi
}

# Most lines are Python files and pages. Those of one folder take one process.
put_all() {
    local mode source target folder sources
    local -A into=()
    while read -r mode source target; do
        if [[ $mode = 644 && $source =~ \.(py|md|yaml)$ && ${source##*/} = "${target##*/}" ]]; then
            into[${target%/*}]+=" $source"
        else
            put "$mode" "$source" "$DESTDIR$target"
        fi
    done
    for folder in "${!into[@]}"; do
        read -ra sources <<<"${into[$folder]}"
        install -D -m 644 -t "$DESTDIR$folder" "${sources[@]}"
    done
}

# With its caches, and with the modules that only an earlier release had: Python would import them.
remove_package() {
    local package=$DESTDIR$PREFIX/lib/viaduct/python/viaduct
    if [ "$package" -ef python/viaduct ]; then
        echo "viaduct: $package is in this clone; choose another PREFIX" >&2
        exit 2
    fi
    rm -rf "$package"
}

case $1 in
    install)
        mkdir -p "$made"
        make_texts
        remove_package
        files | put_all
        [ -n "$DESTDIR" ] || ldconfig 2>/dev/null || true
        # Users cannot write there, so each start of a rank would compile the package again.
        # A bundle, which sets PC_PREFIX, must have the same bytes in each build.
        [ -n "$DESTDIR${PC_PREFIX:-}" ] || python3 -m compileall -qq "$PREFIX/lib/viaduct/python" 2>/dev/null || true
        echo "installed into $DESTDIR$PREFIX: bin/viaduct, ${LIBDIR#"$PREFIX"/}/$SONAME, include/viaduct/viaduct.h" ;;
    uninstall)
        remove_package
        files | while read -r _ _ target; do
            printf '%s\0' "$DESTDIR$target"
        done | xargs -0 rm -f
        for d in lib/viaduct/python lib/viaduct include/viaduct share/viaduct/examples share/viaduct/monitoring share/viaduct share/doc/viaduct/docs/{guide,manual} share/doc/viaduct/docs share/doc/viaduct; do   # the others are not ours
            [ ! -d "$DESTDIR$PREFIX/$d" ] || rmdir --ignore-fail-on-non-empty "$DESTDIR$PREFIX/$d"
        done ;;
esac
