"""A network without a way out, which has a guest with systemd and any number of other hosts."""
import compileall
import contextlib
import os
import shutil
import tempfile
from pathlib import Path

import harness
from cluster.host import PATIENCE_S, ROOT, Host, User
from cluster.machine import Machine

USER = User("ana", 4323, Path("/home/ana"))
ADDRESSES = {name: f"10.81.0.{number}"
             for number, name in enumerate(["switch", "guest", "a", "b"], 1)}


class Lan(contextlib.ExitStack, harness.Watched):
    """A context manager. `notes` is a folder that all hosts but the guest may write."""

    patience_s, poll_s = PATIENCE_S, 0.5

    def __init__(self):
        """The guest is not switched on yet."""
        super().__init__()
        self.folder = Path(tempfile.mkdtemp(prefix="viaduct-lan-"))
        self.notes = self.folder / "notes"
        try:
            self._make_folders()
            self._make_guest()
        except BaseException:
            self.close()
            raise

    def _make_folders(self):
        if os.environ.get("CLUSTER_KEEP"):
            self.callback(print, f"the network's files are in {self.folder}")
        else:
            self.callback(shutil.rmtree, self.folder)
        self.folder.chmod(0o755)
        (self.folder / "log").mkdir()
        self.notes.mkdir()
        self.notes.chmod(0o777)
        compileall.compile_dir(harness.ROOT / "python/viaduct", quiet=2)

    def _host(self, name, user):
        return self.enter_context(contextlib.closing(Host(name, self.folder, user, ADDRESSES)))

    def _make_guest(self):
        self.switch = self._host("switch", ROOT)
        self.switch.administer("ip link add switch address 02:00:00:00:00:02 up type bridge",
                               f"ip address add {ADDRESSES['switch']}/24 dev switch")
        self.guest = Machine(self.folder / "guest", self.switch, ADDRESSES["guest"], self.wait_for)

    def add(self, name):
        """Returns a new host, whose user is not root."""
        host = self._host(name, USER)
        host.wire("eth0", self.switch, f"to-{name}")
        self.switch.administer(f"ip link set to-{name} master switch up")
        host.administer(f"ip address add {ADDRESSES[name]}/24 dev eth0", "ip link set eth0 up",
                        f"chown {USER.name}: {USER.home}")
        return host

    def must_run(self):
        return [self.guest.process] if self.guest.process else []

    def story(self):
        logs = [self.guest.console, *sorted((self.folder / "log").iterdir())]
        return "\n".join([
            *(f"{log.name}: {line[:300]}" for log in logs
              for line in log.read_text(errors="replace").splitlines()[-15:]),
            self.guest.run("journalctl -n 40 | cut -c 1-400", check=False)])
