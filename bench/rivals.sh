#!/usr/bin/env bash
# Viaduct, torchft, NVIDIA FLARE and hivemind train the same GPT over two sites on this machine. Prints a JSON line for each run, then a table.
# bench/rivals.sh [--steps N] [--runs N] [SYSTEM...], as root (network namespaces). Installs the others into build/rivals/.
# With BENCH_RELEASE=FOLDER, the system `release` is the Viaduct that is built there.
set -eu
cd "$(dirname "$0")/.."
tests/oracle/venv.sh
torch=$(build/venv-oracle/bin/python -c 'import torch, pathlib; print(pathlib.Path(torch.__file__).resolve().parents[1])')
install() {   # folder, package, and what it needs besides torch
    local venv=build/rivals/$1 package=$2
    [ "$(cat "$venv/ready" 2>/dev/null)" = "$*" ] && return
    rm -rf "$venv"
    python3 -m venv "$venv"
    "$venv/bin/pip" install -q --no-compile "${@:3}"
    "$venv/bin/pip" install -q --no-compile --no-deps "$package"
    echo "$torch" >"$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/torch.pth"   # the one torch for all
    echo "$*" >"$venv/ready"
}
install torchft torchft==0.2.0 opentelemetry-exporter-otlp-proto-http==1.39.0 opentelemetry-sdk==1.39.0 numpy
[ "$*" != "--install torchft" ] || exit 0   # for bench/peers.py and bench/slow_links.py
[[ $* != *torchft* || $* == *hivemind* || $* == *FLARE* ]] || exec python3 bench/rivals/compare.py "$@"
# With NumPy 2.4, hivemind cannot read what it has compressed, and each site then trains on alone without an error.
install hivemind hivemind==1.1.12 PyYAML 'numpy<2.4' scipy prefetch_generator msgpack sortedcontainers uvloop grpcio-tools 'protobuf>=5.29.0' configargparse \
    py-multihash cryptography 'pydantic>=2' packaging varint base58 netaddr idna py-cid
# PyTorch 2.16 has no torch.jit.script any more. hivemind compiles two small functions with it, which give the same without.
find build/rivals/hivemind/lib -path '*/hivemind/*.py' -exec sed -i '/^@torch\.jit\.script$/d' {} +
install nvflare nvflare==2.9.0 'cryptography>=45' Flask==3.1.3 Flask-JWT-Extended==4.6.0 Flask-SQLAlchemy==3.1.1 grpcio 'gunicorn>=22' numpy protobuf psutil \
    PyYAML requests msgpack docker aiohttp pyhocon pydantic safetensors
exec python3 bench/rivals/compare.py "$@"
