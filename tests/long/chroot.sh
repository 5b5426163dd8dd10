#!/usr/bin/env bash
# The README as a new user meets it: an empty Debian 12, git, make and Clang, a clone of what is committed here, `make demo`; with CHROOT_TEST=test
# also `make test` (its own closing line is shown). Root. KEEP=DIR leaves the machine there. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
. tests/long/chroot_base.sh
why=$(no_chroot)
[ -z "$why" ] || { echo "ok 1 - README in an empty Debian 12 # SKIP $why"; echo "1..1"; exit 0; }
make_base || { tail -5 "$base.log"; echo "not ok 1 - debootstrap"; echo "1..1"; exit 1; }
root=${KEEP:-build/chroot/readme.$$}
root=$(realpath -m "$root")
[ -n "${KEEP:-}" ] || trap 'rm -rf "$root"' EXIT
copy_base "$root" || exit 1
# The demo installs PyTorch, and this machine may reach PyPI through a mirror with its own certificate.
if [ -n "${PIP_CERT:-}" ]; then
    cp "$PIP_CERT" "$root/etc/pip.crt" && printf '[global]\ncert = /etc/pip.crt\ntimeout = 180\n' >"$root/etc/pip.conf" || exit 1
fi
n=0
# NAME COMMAND: in the clone
step() {
    local begin rc
    begin=$(date +%s)
    in_chroot "$root" "$PWD" "$2" >"$root.log" 2>&1 </dev/null
    rc=$?
    n=$((n + 1))
    sed 's/^/# /' "$root.log" | tail -n "$([ $rc = 0 ] && echo 3 || echo 60)"
    if [ $rc = 0 ]; then echo "ok $n - $1 ($(($(date +%s) - begin)) s)"; else echo "not ok $n - $1"; echo "1..$n"; exit 1; fi
}
step "git and make, a clone" "apt-get update -qq && apt-get install -y -qq --no-install-recommends git make clang-22 >/dev/null && git clone -q /mnt /root/viaduct"
step "make demo" "cd /root/viaduct && CC=clang-22 make demo"
path=$(sed -n 's/^report: //p' "$root.log" | tail -1)
grep -q '"status": *"completed"' "$root$path" && grep -Eq '^(8[89]|9[0-9])[0-9]{2} of 10000 test images' "$root.log"
step "it names the report of a completed run, and the promoted model predicts well" "[ $? = 0 ]"
[ "${CHROOT_TEST:-}" != test ] || step "make test" "cd /root/viaduct && CC=clang-22 make test"
rm -f "$root.log"
echo "1..$n"
