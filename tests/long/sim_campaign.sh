#!/usr/bin/env bash
# `make sim-campaign` as one test. Prints TAP.
cd "$(dirname "$0")/../.." || exit 1
MAKEFLAGS='' make -s sim-campaign >&2 || printf 'not '
printf 'ok 1 - the campaigns of the simulator\n1..1\n'
