#!/usr/bin/env bash
# cached_venv.sh GROUP...: as oracle/venv.sh, but a new clone copies its environment from the cache.
set -eu
cd "$(dirname "$0")/.."
venv=build/venv-oracle
# Other pins may mean "the newest". With an unusual path, pip writes another kind of script.
if [ -v PIP_CONSTRAINT ] || ! [[ $PWD =~ ^[A-Za-z0-9/._-]{1,95}$ ]]; then
    exec bash tests/oracle/venv.sh "$@"
fi

recipe=$(
    cat tests/cached_venv.sh tests/oracle/venv.sh tests/constraints.txt
    for python in python3 /usr/bin/python3; do
        $python -c 'import sys; print(sys.base_prefix, sys.version)' || true
    done
    /sbin/ldconfig -p | grep -E 'libcu(da|blas|dnn)' || true    # PyTorch may use these
)
state() { cksum <<<"$recipe" && ls "$venv"/lib/*/site-packages -I __pycache__ && ls "$venv"; }
# An environment that a smaller tier has made may give way, if nothing was installed into it since.
is_replaceable() {
    [ ! -L $venv ] && [ "$(state 2>&1)" = "$(cat $venv.state 2>&1)" ] &&
        [ $# -gt "$(cat $venv.groups)" ]
}
if [ -e $venv ] && ! is_replaceable "$@"; then
    exec bash tests/oracle/venv.sh "$@"
fi

rm -rf $venv.new
if python3 tests/runner/cache.py restore venv $venv.new <<<"$* $recipe"; then
    grep -rlIZ "/$venv" $venv.new/bin | xargs -0 sed -i -E "s|/[A-Za-z0-9/._-]*/$venv|$PWD/$venv|g"
    # A rename first, so that a kill leaves no half of an environment with its marks.
    [ ! -e $venv ] || mv -T $venv $venv.new/old
    mv -T $venv.new $venv
    rm -rf $venv/old
    echo "viaduct: copied $venv from the cache" >&2
    bash tests/oracle/venv.sh "$@"
else
    bash tests/oracle/venv.sh "$@"
    python3 tests/runner/cache.py save venv $venv <<<"$* $recipe"
fi
echo $# >$venv.groups
state >$venv.state 2>&1 || true
