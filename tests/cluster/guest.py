"""Runs a command in a guest whose kernel has NFS: guest.py [--nfs VERSION] COMMAND...

The guest is Debian's User-Mode Linux, which is a process and needs no KVM. It has one CPU and no
network, and sees this machine's files. Its output and its exit code are the command's.
"""
import argparse
import compileall
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"
TOOLS = {"linux.uml": "user-mode-linux", "rpc.nfsd": "nfs-kernel-server", "modprobe": "kmod",
         "busybox": "busybox-static", "mkfs.ext4": "e2fsprogs"}
MODULES = "ipv6 veth bridge nfsd nfsv3 nfsv4 fuse iptable_filter iptable_nat xt_MASQUERADE " \
          "xt_conntrack"
MEMORY, DISK_BYTES = "6G", 8 << 30
INIT = """#!/bin/bash
export PATH={path}
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
mkdir -p /dev/shm; ln -s /proc/self/fd /dev/fd; mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs /run; mkdir /run/outside /run/disk
mount -t hostfs -o {work} none /run/outside
# Even a look at the clock is a slow system call here, so threads that poll would fill the CPU.
echo 100000000 >/proc/self/timerslack_ns
exec >>/run/outside/output 2>&1 </dev/null
mount /dev/ubda /run/disk && chmod 1777 /run/disk && modprobe -d {work} -a {modules} &&
    ip link set lo up && cd {folder} && env {variables} {command}
echo $? >/run/outside/code
busybox poweroff -f
"""


def why_not():
    """The reason why no guest can start here; empty when one can."""
    missing = [package for tool, package in TOOLS.items() if not shutil.which(tool, path=PATH)]
    return f"not installed: {' '.join(missing)} (tests/deps.sh long)" if missing else ""


def _prepare(work, command, nfs_version):
    (work / "lib").mkdir()
    (work / "lib/modules").symlink_to("/usr/lib/uml/modules")
    (work / "output").touch()
    with open(work / "disk", "w") as disk:
        disk.truncate(DISK_BYTES)
    subprocess.run(["mkfs.ext4", "-q", "-O", "^has_journal", work / "disk"], check=True,
                   env={"PATH": PATH})
    variables = {**os.environ, "TMPDIR": "/run/disk", "CLUSTER_GUEST": "1",
                 "CLUSTER_NFS": nfs_version}
    (work / "init").write_text(INIT.format(
        path=shlex.quote(PATH), work=work, modules=MODULES, folder=shlex.quote(os.getcwd()),
        variables=shlex.join(map("=".join, variables.items())), command=shlex.join(command)))
    (work / "init").chmod(0o700)
    compileall.compile_dir(ROOT / "python/viaduct", quiet=2)


def _boot(work, console):
    # The guest's processes are processes of this machine. They end with the namespace.
    return subprocess.Popen(
        ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--net", "--kill-child",
         "--mount-proc", "timeout", "inf", "linux.uml", f"mem={MEMORY}", "root=/dev/root",
         "rootfstype=hostfs", "rw", f"ubda={work}/disk", f"init={work}/init", f"uml_dir={work}",
         "con=null", "con0=null,fd:1"],
        env={"PATH": PATH, "TMPDIR": "/dev/shm"}, stdin=subprocess.DEVNULL, stdout=console,
        stderr=console, start_new_session=True)


def run(command, nfs_version):
    """Returns the command's exit code."""
    with tempfile.TemporaryDirectory(prefix="viaduct-guest-") as folder:
        work = Path(folder)
        _prepare(work, command, nfs_version)
        with open(work / "console", "w") as console, open(work / "output", "rb") as output:
            guest = _boot(work, console)
            try:
                while guest.poll() is None:
                    time.sleep(0.2)
                    sys.stdout.buffer.write(output.read())
                    sys.stdout.flush()
                sys.stdout.buffer.write(output.read())
            finally:
                guest.kill()
                guest.wait()
        if not (work / "code").exists():
            told = (work / "console").read_text(errors="replace").splitlines()[-80:]
            sys.exit("\n".join(["the guest has died:", *told]))
        return int((work / "code").read_text())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nfs", choices=("3", "4.2"), default="3", help="for the test cluster")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    given = parser.parse_args()
    if reason := why_not() or ("" if given.command else "name a command"):
        parser.error(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(run(given.command, given.nfs))


if __name__ == "__main__":
    main()
