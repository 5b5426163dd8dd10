#!/usr/bin/env bash
# The host cannot run what nvcc made of the data-path kernels, so this reads their PTX. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
# ptxas may fuse an add or mul that has no rounding mode.
inexact='\b(fma|mad)\.r[nzmp]|\.approx|\.ftz|div\.full|\b(add|sub|mul)\.f(32|64)'
n=0 failed=0
check() {   # name, status
    n=$((n + 1))
    if [ "$2" -eq 0 ]; then echo "ok $n - $1"; else failed=1; echo "not ok $n - $1"; fi
}
for name in sums optimizers codecs local; do
    image=build/cuda/$name.fatbin
    grep -qaE '(add|sub)\.rn\.f32' "$image" && ! grep -qaE "$inexact" "$image"
    check "$name: each operation rounds once, as on the CPU" $?
    grep -qa 'ld\.global[.a-z]*\.v4' "$image" && grep -qa 'st\.global\.v4' "$image" &&
        ! grep -qaE '(ld|st)\.local' "$image"
    check "$name: 16-byte loads and stores, and no array in local memory" $?
done
echo "1..$n"
exit $failed
