#!/usr/bin/env bash
# Two sites that train the demo's CNN with local steps over emulated links, with the rounds that `viaduct plan --link` proposes: samples per second against the
# same two sites on a fast link. Prints one JSON line. As root (network namespaces, TUN). bench/link.sh [ROUNDS [100|20]]
set -eu
cd "$(dirname "$0")/.."
exec python3 bench/link.py "${1:-4}" "${@:2}"
