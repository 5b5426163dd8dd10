# shellcheck shell=bash
# Sourced by tests with a temporary $dir, after `make bundle`. `bare COMMAND` runs in the unpacked
# bundle as in a minimal container: PATH has a shell, a few basic tools, and a Python that has only
# PyTorch and its dependencies.
version=$(sed -n 's/^#define VIADUCT_VERSION "\(.*\)"/\1/p' lib/base/base.h)
mkdir "${dir:?}/bundle" && build/venv-oracle/bin/python -m venv --without-pip "$dir/venv" &&
    tar --zstd -xf build/bundle/viaduct-"$version"-*.tar.zst -C "$dir/bundle" --strip-components=1 ||
    exit 1
for tool in bash sh env dirname realpath sed grep mktemp rm seq; do
    ln -s "$(type -P $tool)" "$dir/venv/bin"
done
ln -s "$PWD"/build/venv-oracle/lib/python3*/site-packages/{torch*,functorch,nvidia,setuptools,\
typing_extensions.py,sympy,mpmath,filelock,jinja2,markupsafe,networkx,fsspec,quick_python.pth} \
    "$dir"/venv/lib/python3*/site-packages
unset CC CXX PYTHONPATH VIADUCT_PROGRAM VIADUCT_LIBRARY VIADUCT_PLUGINS
bare() { (cd "$dir/bundle" && PATH=$dir/venv/bin "$@"); }

# fork_scripts PATTERN MODULE: such scripts become forks of a bare Python that has this module.
fork_scripts() {
    [ -z "${TEST_FULL:-}" ] || return 0
    local real
    real=$(realpath "$dir/venv/bin/python")
    bare env OMP_NUM_THREADS=1 python3 "$PWD/tests/loop/fork_server.py" $$ "$dir/forks" \
        "$2" | cat >&2    # the pipe closes when it listens
    rm "$dir/venv/bin/python3"
    cat >"$dir/venv/bin/python3" <<END
#!$BASH
case \$* in $1 | "-c import torch"*)
    exec ${real@Q} -I -S ${PWD@Q}/tests/loop/preloaded.py ${dir@Q}/forks "\$@" ;;
esac
exec -a "\$0" ${real@Q} "\$@"
END
    chmod +x "$dir/venv/bin/python3"
}
