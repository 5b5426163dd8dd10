#!/usr/bin/env bash
# The house is in order, and the lint can fail: it must catch an include that goes the wrong way. Prints TAP.
set -u
cd "$(dirname "$0")/.." || exit 1
if bash tests/lint.sh; then echo "ok 1 - lint"; else echo "not ok 1 - lint"; fi
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
mapfile -t folders < <(MAKEFLAGS='' make -s --no-print-directory layers | cut -d: -f1 | cut -d/ -f1 | sort -u)
# Without the sources that the first test has read.
tar -c --exclude='*.[ch]' --exclude='*.cu' --exclude='*_test.py' --exclude=__pycache__ \
    "${folders[@]}" Makefile packaging tests | tar -x -C "$copy"
cp --parents lib/base/base.h lib/device/cuda/probe.h "$copy"    # the Makefile reads them
printf '#include "worker/engine/engine.h"\n#include "worker/data/idx.h"\n' >>"$copy/client/wrong.c"
printf 'bool down(const struct err *err)\n{\n    return strstr(err->text, "contact");\n}\n' >"$copy/lib/base/wrong.c"
{ printf 'void f(void)\n{\n'; yes '    g();' | head -n 71; printf '}\n'; } >"$copy/lib/base/long.c"
printf '/* cudaStream_t */\nint n = cuInit(0);\n' >"$copy/worker/engine/wrong.c"
printf '#include "lib/net/net.h"\n' >"$copy/lib/device/cuda/wrong.cu"
printf 'dprintf(2, "%%s", name);\nconsole_raw(stdout, name);\nfwrite(name, 1, n, stdout);\n' >"$copy/cli/wrong.c"
found=$(cd "$copy" && bash tests/lint.sh 2>&1 </dev/null)
long=$found
grep -q 'client/ may not include worker/engine/' <<<"$found" && grep -q 'worker/data/idx.h' <<<"$found"
if [ $? = 0 ]; then echo "ok 2 - lint catches includes that go the wrong way"; else echo "not ok 2 - lint missed a wrong include"; fi
grep -q "text decides.*base/wrong.c:3" <<<"$found"
if [ $? = 0 ]; then echo "ok 3 - lint catches a decision by the text of an error"; else echo "not ok 3 - lint missed a decision by an error's text"; fi
scripts=(tests/*.sh tests/*/*.sh bench/*.sh packaging/*.sh)
shellcheck -S warning "${scripts[@]}" >/dev/null 2>&1
if [ $? = 0 ]; then echo "ok 4 - shellcheck"; else echo "not ok 4 - shellcheck"; shellcheck -S warning -f gcc "${scripts[@]}" | sed 's/^/# /'; fi
mkdir -p "$copy/docs"
printf 'The world goes on from there.\n\n%s\n' "$(yes word | head -31 | tr '\n' ' ')" >"$copy/docs/wrong.md"
found=$(cd "$copy" && python3 tests/prose.py docs/wrong.md)
grep -q "'world'" <<<"$found" && grep -q 'a sentence of 31 words' <<<"$found"
if [ $? = 0 ]; then echo "ok 5 - lint catches long sentences and banned words"; else echo "not ok 5 - lint missed wrong prose"; fi
grep -q 'base/long.c:2: a function of more than 70 lines' <<<"$long"
if [ $? = 0 ]; then echo "ok 6 - lint catches long functions"; else echo "not ok 6 - lint missed a long function"; fi
grep -q 'CUDA outside.*engine/wrong.c: cuInit' <<<"$long" &&
    grep -q 'device/cuda/wrong.cu includes' <<<"$long" || printf 'not '
echo "ok 7 - lint catches CUDA outside the plugin, and reads kernel sources"
[ "$(grep -c 'could reach the terminal.*cli/wrong.c' <<<"$long")" = 3 ] || printf 'not '
echo "ok 8 - lint catches output that passes the console by"
echo "1..8"
