"""A guest that boots systemd from a disk of its own, and that a test can reboot or switch off.

The kernel is that of guest.py. Of this machine the guest sees only /usr, and cannot write to it.
So it starts none of this machine's services. Viaduct is installed on its disk, in /usr/local.

A tap device connects the guest to the other hosts of the test, and that network has no way out. A
power cut kills the guest's kernel. That kernel does not write its cache periodically, so the cut
loses data that a process has not synced. The disk itself loses and reorders no writes.
"""
import compileall
import shlex
import shutil
import subprocess
import uuid

import harness
from cluster import guest
from cluster.host import PATH, ROOT

MEMORY, DISK_BYTES, SHELL_PORT = "3G", 4 << 30, 2323
COPIED = ("alternatives", "ld.so.cache", "os-release", "passwd", "group", "protocols", "pam.d",
          "security", "login.defs")
INIT = """#!/busybox sh
/busybox mount -t hostfs -o ro none /usr && /busybox mount --bind /local /usr/local &&
    /busybox mount --bind /usr/lib/uml/modules /modules/lib/modules &&
    /sbin/modprobe -d /modules ipv6 && exec /lib/systemd/systemd
"""
# Without periodic writes, a power cut finds each missing fsync, however slowly the test runs.
SETTINGS = "kernel.modprobe = /modprobe\nvm.dirty_writeback_centisecs = 0\n"
UNITS = {
    "network.service": """[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add {address}/24 dev vec0
ExecStart=ip link set vec0 up
ExecStop=ip link set vec0 down
""",
    "shell.socket": f"[Socket]\nListenStream={SHELL_PORT}\nAccept=yes\n",
    "shell@.service": "[Service]\nExecStart=-/bin/bash\nStandardInput=socket\n"}
# They would only cost time: no terminal is attached, and the files in /usr are up to date.
MASKED = ("getty.target", "timers.target", "ldconfig.service", "systemd-sysusers.service",
          "systemd-journal-catalog-update.service", "systemd-firstboot.service")


def why_not():
    """The reason why no such guest can start here; empty when one can."""
    return guest.why_not() or ("" if shutil.which("systemctl") else "not installed: systemd")


class Machine:
    """Fill `root` with files, and then call switch_on(). The cable is a tap device of `switch`."""

    def __init__(self, folder, switch, address, wait_for):
        self.folder, self.root, self.address = folder, folder / "root", address
        self.console, self._switch, self._wait_for = folder / "console", switch, wait_for
        self.process = None
        self._lay_out()
        subprocess.run(["make", "-s", "-o", "all", "install", f"DESTDIR={folder}"], check=True,
                       cwd=harness.ROOT, stdout=subprocess.DEVNULL, umask=0o22)
        (folder / "usr/local").rename(self.root / "local")
        compileall.compile_dir(self.root / "local/lib/viaduct/python", quiet=2)
        switch.administer("ip tuntap add guest mode tap",   # its driver drops merged packets
                          "ip link set guest gso_max_segs 1 master switch up")

    def _lay_out(self):
        for name in ("usr", "etc", "dev", "proc", "sys", "run", "tmp", "root", "var/log/journal",
                     "modules/lib/modules", "etc/systemd/system/multi-user.target.wants"):
            (self.root / name).mkdir(parents=True)
        for name in "bin", "sbin", "lib", "lib64":
            (self.root / name).symlink_to(f"usr/{name}")
        subprocess.run(["cp", "-a", *(f"/etc/{name}" for name in COPIED), self.root / "etc"],
                       check=True)
        shutil.copy(shutil.which("busybox"), self.root)
        self.write("/init", INIT).chmod(0o755)
        self.write("/modprobe", '#!/bin/sh\nexec /sbin/modprobe -d /modules "$@"\n').chmod(0o755)
        self.write("/etc/sysctl.d/guest.conf", SETTINGS)
        self.write("/etc/machine-id", uuid.uuid4().hex + "\n")
        self.write("/etc/systemd/system.conf", "[Manager]\nRebootWatchdogSec=off\n")
        self.write("/etc/hostname", "guest\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} guest\n")
        units = self.root / "etc/systemd/system"
        for name, text in UNITS.items():
            (units / name).write_text(text.format(address=self.address))
        for name in "network.service", "shell.socket":
            (units / "multi-user.target.wants" / name).symlink_to(f"../{name}")
        for name in MASKED:
            (units / name).symlink_to("/dev/null")

    def write(self, path, text):
        """Adds a file to the disk, before the first boot."""
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def switch_on(self):
        disk = self.folder / "disk"
        if not disk.exists():
            subprocess.run(["mkfs.ext4", "-q", "-d", self.root, disk, f"{DISK_BYTES >> 10}k"],
                           check=True, env={"PATH": PATH}, stdout=subprocess.DEVNULL)
        kernel = ["linux.uml", f"mem={MEMORY}", f"ubda={disk}", "root=/dev/ubda", "rw",
                  "init=/init", "hostfs=/usr", f"uml_dir={self.folder}", "con=null",
                  "con0=null,fd:1", "vec0:transport=tap,ifname=guest,mac=02:00:00:00:00:01",
                  "systemd.unit=multi-user.target"]
        # The guest's processes are processes of this machine. They end with the PID namespace.
        with self.console.open("a") as console:
            self.process = self._switch.popen(
                "unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-ec",
                f"mount --bind -o ro /usr /usr; timeout inf {shlex.join(kernel)}", user=ROOT,
                env={"TMPDIR": "/dev/shm"}, stdin=subprocess.DEVNULL, stdout=console,
                stderr=console, start_new_session=True)
        self._wait_for(self.boot_id)

    def cut_power(self):
        """The guest loses all that it has not written to its disk."""
        self.process.kill()
        self.process.wait()
        self.process = None
        self._wait_for(lambda: "NO-CARRIER" in self._switch.administer("ip link show guest"))

    def reboot(self):
        before = self.boot_id()
        self.run("systemctl reboot", check=False)
        self._wait_for(lambda: self.boot_id() not in ("", before))

    def boot_id(self):
        """Is empty while the guest does not answer."""
        return self.run("cat /proc/sys/kernel/random/boot_id", check=False)

    def run(self, *commands, check=True):
        """Runs shell commands as root, and returns their output."""
        script = shlex.quote("\n".join(commands))
        printed = self._switch.run(
            "sh", "-c", 'printf "%s\\n" "$1" | socat -t 600 - "$2"', "sh",
            f'bash -ec {script} </dev/null 2>&1; echo "exit code $?"',
            f"tcp:{self.address}:{SHELL_PORT},connect-timeout=2", check=False).stdout
        output, _, code = printed.rpartition("exit code ")
        assert not check or code == "0\n", f"{commands} has failed in the guest: {printed}"
        return output
