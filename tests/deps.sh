#!/usr/bin/env bash
# Installs what building, testing and the demo need (Debian). Does nothing when all of it is there. Asks once on a terminal, never otherwise.
set -u
libraries=$(dirname "$0")/../packaging/libraries.sh
# The second line is for plugins and the demo, the third for `make wheel`, `make bundle` and `via: ssh`.
build="gcc g++ make pkg-config $(bash "$libraries" apt)
 libopenmpi-dev openmpi-bin libibverbs-dev dataset-fashion-mnist
 python3 python3-venv zstd libcmocka-dev openssh-client rsync"
quick="age ccache git iproute2 openssl"
lint="git clang-22 clang-format-22 clang-tidy-22 shellcheck"
# The releases that tests/compat builds need libzstd.
test="$quick $lint libclang-rt-22-dev iptables chromium libzstd-dev
 tinyproxy-bin socat"
wanted="$build"
[ "${1:-build}" = quick ] && wanted="$build $quick"
[ "${1:-build}" = lint ] && wanted="$build $lint"
[ "${1:-build}" = test ] && wanted="$build $test"
[ "${1:-build}" = pytorch ] && wanted="$build python3 python3-venv"
[ "${1:-build}" = walk ] && wanted="$build curl"
[ "${1:-build}" = bench ] && wanted="$build age cmake python3-doc"
[ "${1:-build}" = long ] && wanted="$build debootstrap lintian debhelper systemd-container
 qemu-system-x86 busybox-static cpio kmod nftables user-mode-linux e2fsprogs
 runc containernetworking-plugins"
# What tests skip without, each line by itself; none of it is run as a service: shells and readers of man pages (tests/e2e/manual.py), a Slurm (slurm.py), a
# Prometheus (metrics.py), systemd-analyze (packaging.py), exFAT (filesystems.py), musl (tests/torchrun/test_version_writes.py). Only a user who is not root may lack them.
optional=()
[ "${1:-build}" = test ] && optional+=("zsh fish" "mandoc groff-base" "musl-tools")
[ "${1:-build}" = test ] && [ "$(id -u)" -eq 0 ] && optional+=("slurmctld slurmd slurm-client slurm-wlm-basic-plugins munge" "prometheus python3-yaml" "systemd" "openssh-server" "exfatprogs exfat-fuse")
[ "${1:-build}" = long ] && optional+=("nfs-kernel-server" "containerd")
not_there() {
    for p in "$@"; do
        dpkg-query -W -f='${Status}\n' "$p" 2>/dev/null | grep -q 'install ok installed' || printf ' %s' "$p"
    done
}
# shellcheck disable=SC2048,SC2086
missing=$(not_there $wanted) extra=$(not_there ${optional[*]})
[ -z "$missing$extra" ] && exit 0
if ! command -v apt-get >/dev/null; then
    [ "${1:-build}" = test ] || exec bash "$libraries" check "${CC:-gcc}"
    [ -z "$missing" ] && exit 0
    echo "viaduct: this machine has no apt-get; install the equivalents of:$missing" >&2
    exit 1
fi
as_root=""
[ "$(id -u)" -eq 0 ] || as_root=sudo
echo "viaduct: installing:$missing$extra" >&2
if [ -t 0 ] && [ -t 2 ] && [ -z "${CI:-}" ]; then
    read -r -p "go on? [Y/n] " answer
    case "$answer" in n*|N*) exit 1 ;; esac
fi
export DEBIAN_FRONTEND=noninteractive
# shellcheck disable=SC2086
$as_root apt-get update -qq >/dev/null 2>&1
# shellcheck disable=SC2086
[ -z "$missing" ] || $as_root apt-get -o DPkg::Lock::Timeout=600 install -y -qq --no-install-recommends $missing >/dev/null || { echo "viaduct: apt-get could not install:$missing" >&2; exit 1; }
# RUNLEVEL=1: their packages start no services.
for packages in "${optional[@]}"; do
    # shellcheck disable=SC2086
    packages=$(not_there $packages)
    # shellcheck disable=SC2086
    [ -z "$packages" ] || RUNLEVEL=1 $as_root apt-get -o DPkg::Lock::Timeout=600 install -y -qq --no-install-recommends $packages >/dev/null || {
        echo "viaduct: apt-get could not install:$packages" >&2
        [ -n "$as_root" ] || exit 1
    }
done
# Nor at the next boot.
case "$extra" in *" openssh-server"*) command -v systemctl >/dev/null && $as_root systemctl disable -q ssh.service ;; esac
case "$extra" in *" prometheus"*) command -v systemctl >/dev/null && $as_root systemctl disable -q prometheus.service ;; esac
case "$extra" in *" nfs-kernel-server"*) command -v systemctl >/dev/null && $as_root systemctl disable -q nfs-server.service rpcbind.service rpcbind.socket ;; esac
case "$extra" in
    *" containerd"*) command -v systemctl >/dev/null && $as_root systemctl disable -q containerd ;;
esac
exit 0
