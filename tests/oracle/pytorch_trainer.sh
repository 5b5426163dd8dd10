#!/usr/bin/env bash
# A Hugging Face Trainer over a run. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
exec tests/oracle/forked --transformers tests/oracle/pytorch_trainer.py
