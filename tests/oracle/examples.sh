#!/usr/bin/env bash
# The PyTorch examples of jobs/examples, cut short, over two sites; the GPT again with a rank killed. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec tests/oracle/forked --transformers tests/oracle/examples.py
