#!/usr/bin/env bash
# cached_venv.sh GROUP...: as oracle/venv.sh, but a new clone copies its environment from the cache.
set -eu
cd "$(dirname "$0")/.."
venv=build/venv-oracle
# Other pins may mean "the newest". With an unusual path, pip writes another kind of script.
if [ -e $venv ] || [ -v PIP_CONSTRAINT ] || ! [[ $PWD =~ ^[A-Za-z0-9/._-]{1,95}$ ]]; then
    exec bash tests/oracle/venv.sh "$@"
fi

inputs=$(
    echo "$@"
    cat tests/cached_venv.sh tests/oracle/venv.sh tests/constraints.txt
    for python in python3 /usr/bin/python3; do
        $python -c 'import sys; print(sys.base_prefix, sys.version)' || true
    done
    /sbin/ldconfig -p | grep -E 'libcu(da|blas|dnn)' || true    # PyTorch may use these
)
rm -rf $venv.new
if python3 tests/runner/cache.py restore venv $venv.new <<<"$inputs"; then
    grep -rlIZ "/$venv" $venv.new/bin | xargs -0 sed -i -E "s|/[A-Za-z0-9/._-]*/$venv|$PWD/$venv|g"
    mv -T $venv.new $venv
    echo "viaduct: copied $venv from the cache" >&2
    exec bash tests/oracle/venv.sh "$@"
fi
bash tests/oracle/venv.sh "$@"
python3 tests/runner/cache.py save venv $venv <<<"$inputs"
