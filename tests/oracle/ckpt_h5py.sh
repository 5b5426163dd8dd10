#!/usr/bin/env bash
# Checkpoints read back by h5py: by name, from another working directory, after the folder was moved, and with a part missing. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
bash tests/oracle/venv.sh tools >&2 || exit 1
here=$PWD venv=$PWD/build/venv-oracle
ok() { if [ "$1" = 0 ]; then echo "ok - $2"; else echo "not ok - $2"; fi; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
build/release/tests/oracle/ckpt_driver "$work/onprem/step-00000200" || { echo "not ok 1 - ckpt_driver"; exit 1; }
cd / && "$venv/bin/python" "$here/tests/oracle/ckpt_h5py.py" "$work/onprem/step-00000200"
mkdir "$work/elsewhere" && mv "$work/onprem" "$work/elsewhere/moved"
cd "$work" && "$venv/bin/python" "$here/tests/oracle/ckpt_h5py.py" "$work/elsewhere/moved/step-00000200"
"$here/viaduct" ckpt verify "$work/elsewhere/moved/step-00000200" >/dev/null
ok $? "viaduct ckpt verify finds every byte right"
# HDF5 also looks for parts in the working directory: another run's must not pass for them.
"$here/build/release/tests/oracle/ckpt_driver" "$work/other/step-00000200" other && mkdir "$work/alone" && cp "$work/elsewhere/moved/step-00000200/model.h5" "$work/alone/run1.h5" &&
    cd "$work/other/step-00000200" && "$venv/bin/python" -c "
import h5py, numpy
f = h5py.File('../../alone/run1.h5')
assert numpy.isnan(f['parameters/conv.weight'][...]).all() and not numpy.isnan(h5py.File('model.h5')['parameters/conv.weight'][...]).any()"
ok $? "model.h5 without its parts shows NaN, never the weights of another run"
cd "$work" && cp elsewhere/moved/step-00000200/part-* alone && cp other/step-00000200/part-* alone && cp other/step-00000200/model.h5 alone/run2.h5 && "$venv/bin/python" -c "
import h5py
a, b = (h5py.File(f'alone/run{i}.h5')['parameters/conv.weight'][...] for i in (1, 2))
assert (b - a == 5000).all()"
ok $? "two checkpoints of one step in one folder: each model.h5 shows its own weights"
rm "$work"/elsewhere/moved/step-00000200/part-0001-00000200-00-*.h5
"$venv/bin/python" "$here/tests/oracle/ckpt_h5py.py" "$work/elsewhere/moved/step-00000200" missing
"$here/viaduct" ckpt verify "$work/elsewhere/moved/step-00000200" 2>&1 | grep -q 'part-0001-00000200-00-'
ok $? "verify names the missing part"
echo "1..4"
