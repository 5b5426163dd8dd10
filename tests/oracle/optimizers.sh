#!/usr/bin/env bash
# The servers' optimizers against PyTorch's, on random numbers. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh >&2 || exit 1
seed=${VIADUCT_TEST_SEED:-1}
numbers=$(mktemp)
trap 'rm -f "$numbers"' EXIT
tests/oracle/forked tests/oracle/optimizers.py "$seed" >"$numbers" || { echo "not ok 1 - optimizers.py $seed"; exit 1; }
if said=$(VIADUCT_OPTIMIZERS=$numbers build/release/tests/unit/optim/pytorch_test 2>&1); then
    echo "ok 1 - Adam, AdamW and SGD step as PyTorch's (seed $seed)"
else
    echo "not ok 1 - Adam, AdamW and SGD step as PyTorch's (seed $seed)"
    grep PyTorch <<<"$said" | sed 's/^/# /'
fi
echo "1..1"
