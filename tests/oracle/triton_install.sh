#!/usr/bin/env bash
# Unpacks the Triton Inference Server of NVIDIA's package nvidia-pytriton into build/triton.
set -eu
cd "$(dirname "$0")/../.."
# shellcheck source=tests/pins.sh
. tests/pins.sh
python=build/venv-oracle/bin/python triton=build/triton
bash tests/oracle/venv.sh >&2
mkdir -p "$triton"
exec 9>"$triton/lock"
flock 9    # tests run side by side
[ ! -d "$triton/pytriton" ] || exit 0
timeout 600 "$python" -m pip download -q --no-deps --dest "$triton" nvidia-pytriton >&2
"$python" -m zipfile -e "$triton"/nvidia_pytriton-*.whl "$triton/new"
mv "$triton"/new/* "$triton"
rm -f "$triton"/*.whl
