#!/usr/bin/env bash
# The tests of RDMA against the real libibverbs and the kernel's Soft-RoCE, in a virtual machine
# without a network. It boots Debian's kernel and sees this machine's files read-only. Prints TAP.
set -u
cd "$(dirname "$0")/../.." || exit 1
PATH=$PATH:/usr/sbin:/sbin
for tool in qemu-system-x86_64 busybox cpio depmod rdma apt-get; do
    command -v $tool >/dev/null && continue
    echo "ok 1 - Soft-RoCE # SKIP apt-get install qemu-system-x86 busybox-static cpio kmod iproute2"
    echo "1..1"
    exit 0
done
make --no-print-directory all build/release/tests/unit/net/rdma_test >&2 || exit 1
w=$PWD/build/soft-roce
rm -rf "$w/initramfs"
mkdir -p "$w"/initramfs/{bin,host} "$w/kernel"

unpack_kernel() {
    local package
    package=$(apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: //p' | head -1)
    (cd "$w" && apt-get download -qq "$package" && dpkg-deb -x ./*.deb kernel && rm ./*.deb) &&
        depmod -b "$w/kernel" "${package#linux-image-}" && touch "$w/kernel/complete"
}
[ -e "$w/kernel/complete" ] || unpack_kernel >&2 || { echo "not ok 1 - Debian's kernel"; exit 1; }
version=$(ls "$w/kernel/lib/modules")

cp "$(command -v busybox)" "$w/initramfs/bin/"
modprobe -d "$w/kernel" -S "$version" --show-depends -a virtio_pci 9pnet_virtio 9p dummy \
    crc32_generic rdma_rxe | awk '$1 == "insmod" && !seen[$2]++ {print $2}' >"$w/modules"
xargs cp -t "$w/initramfs" <"$w/modules"
{
    echo '#!/bin/busybox sh'
    sed 's|.*/|/bin/busybox insmod /|' "$w/modules"
    cat <<'END'
/bin/busybox --install -s /bin
share() { mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=512000 "$1" "$2"; }
share root /host && share repository /host/mnt
mount -t proc proc /host/proc && mount -t sysfs sysfs /host/sys && mount -t devtmpfs dev /host/dev
for folder in /host/dev/shm /host/tmp /host/run; do mkdir -p $folder && mount -t tmpfs tmpfs $folder; done
chroot /host /bin/sh -c '
    export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/tmp VIADUCT_PROGRAM=/mnt/viaduct
    export VIADUCT_TEST_REAL_VERBS=1 CMOCKA_MESSAGE_OUTPUT=TAP
    cd /mnt && ulimit -l unlimited && ip link set lo up && ip link add fabric type dummy &&
    ip address add 192.0.2.1/24 dev fabric && ip link set fabric up &&
    rdma link add rxe0 type rxe netdev fabric &&
    build/release/tests/unit/net/rdma_test && python3 tests/gpu/rdma_runs.py && echo "# all ended well"'
poweroff -f
END
} >"$w/initramfs/init"
chmod +x "$w/initramfs/init"
(cd "$w/initramfs" && find . | cpio --quiet -o -H newc) >"$w/initramfs.cpio"

export=security_model=none,readonly=on,multidevs=remap
# Nested virtualization can hang, and emulation takes only about a minute.
timeout 900 qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m 2G -nic none -nographic \
    -no-reboot -kernel "$w/kernel/boot/vmlinuz-$version" -initrd "$w/initramfs.cpio" \
    -append "console=ttyS0 quiet panic=-1" -virtfs "local,path=/,mount_tag=root,$export" \
    -virtfs "local,path=$PWD,mount_tag=repository,$export" </dev/null 2>&1 | tr -d '\r' >"$w/console"

# The guest runs two programs, so their tests get new numbers. Those that need the fake are left out.
awk '/^(not )?ok [0-9]+ - / {sub(/ok [0-9]+/, "ok " ++n); print}
     /^ok .* the new rank reached/ {ran = 1}
     /^# all ended well/ {ended = 1}
     END {print (ran && ended ? "ok " : "not ok ") ++n " - the guest had a device, and ran all tests"
          print "1.." n; exit !(ran && ended)}' "$w/console" || { sed 's/^/# /' "$w/console"; exit 1; }
