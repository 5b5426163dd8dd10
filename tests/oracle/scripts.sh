#!/usr/bin/env bash
# What comes after training for the model of a PyTorch script: the export stage. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
PATH=$PWD/build/venv-oracle/bin:$PATH exec tests/oracle/forked --transformers tests/oracle/scripts.py
