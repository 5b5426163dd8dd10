# shellcheck shell=bash
# Sourced by tests/gpu/run.sh and bench/gpu.sh. Sets $python, leaves their other options in $rest,
# and enters the root of the repository or bundle. Exports where the program, its library, its
# plugins and NVIDIA's libraries are. Exits with 2 on failure.
python="" rest=()
while [ $# -gt 0 ]; do
    case $1 in
        --python) python=${2:-}; shift ;;
        --out) rest+=(--out ${2:+"$(realpath -m "$2")"}); shift ;;
        -h | --help) sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; exit 0 ;;
        *) rest+=("$1") ;;
    esac
    shift
done
[[ $python != */* ]] || python=$(realpath -m --no-symlinks "$python")
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 2

give_up() { echo "$0: $*" >&2; exit 2; }

has_torch='import importlib.util, sys; sys.exit(not importlib.util.find_spec("torch"))'
for candidate in python3 python build/venv-oracle/bin/python3; do
    if [ -z "${python:-}" ] && "$candidate" -c "$has_torch" 2>/dev/null; then python=$candidate; fi
done
candidate=${python:-python3}
python=$(command -v "$candidate") || give_up "cannot find $candidate; name a Python with --python"
python=$(realpath --no-symlinks "$python")

program=""
for candidate in "${VIADUCT_PROGRAM:-}" bin/viaduct ./viaduct build/bundle/viaduct-*/bin/viaduct; do
    if [ -z "$program" ] && "$candidate" version >/dev/null 2>&1; then
        program=$(realpath "$candidate")
    fi
done
[ -n "$program" ] || give_up "no viaduct program runs here; run make, or bring a bundle" \
    "(make bundle) from a machine whose glibc is not newer"
unset VIADUCT_DEVICE     # it would override the key `gpus`
export VIADUCT_PROGRAM=$program
if [ -e "${program%/*}/libviaduct.so" ]; then
    export VIADUCT_LIBRARY=${program%/*}/libviaduct.so
    export VIADUCT_PLUGINS=${VIADUCT_PLUGINS:-${program%/*}/build/release/plugins}
else
    export VIADUCT_LIBRARY=${program%/*}/../lib/libviaduct.so.1
    export VIADUCT_PLUGINS=${VIADUCT_PLUGINS:-${program%/*}/../lib/viaduct}
fi

# If the system lacks one of NVIDIA's libraries, the copies that pip installed for PyTorch serve.
if [ -z "${VIADUCT_CUDA_LIBRARIES:-}" ] &&
    "$program" doctor --json | grep -qE '"(CUDA|cuDNN|NCCL)":false'; then
    VIADUCT_CUDA_LIBRARIES=$("$python" -c 'import glob, sys
print(":".join(found for p in sys.path if p for found in sorted(glob.glob(p + "/nvidia/*/lib"))))')
    export VIADUCT_CUDA_LIBRARIES
fi
