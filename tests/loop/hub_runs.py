"""A hub on this machine, the sites that join it, and forwarded ports in front of it."""
import contextlib
import json
import selectors
import socket
import threading
from pathlib import Path

import harness
import numpy
import pytest
from safetensors.numpy import load_file
from test_own_launchers import Job

STEPS = 12


class Hub(Job):
    """A run of hub_job.py, unless `top` has another worker."""

    def __init__(self, folder, holds=(), names=("cluster", "cloud"), hub=None, **top):
        door = f"127.0.0.1:{harness.free_ports(1)[0]}"
        sites = [{"name": "hub", "ranks": 0, "door": door, **(hub or {})},
                 *({"name": name, "via": "join"} for name in names)]
        super().__init__(folder, sites, holds, **{
            "worker": {"program": str(Path(__file__).with_name("hub_job.py")),
                       "args": [str(folder / "gates"), STEPS]},
            "coordinator": {"door": "hub"}, "export": {"to": ["safetensors"]},
            "sync": {"between": {"wait": "forever"}}, **top})
        self.door = json.loads(self.spec.read_text())["sites"][0]["door"]

    def run(self, *words, before=()):
        address = self.dir / "state/coordinator.addr"
        address.unlink(missing_ok=True)
        process = super().run(*words, before=before)
        self.wait_for(lambda: address.exists() and "tls:" in address.read_text())
        return process

    def join(self, site, *words, folder=None):
        return self.start("join", *words, "--token", self.dir / f"state/tokens/{site}.token",
                          "--dir", self.folder / (folder or site))

    def at(self, step, site):
        """Waits until the site holds before that step. Returns the process of its rank."""
        path = self.gates / f"at-{step}-{site}"
        return int(self.wait_for(lambda: path.exists() and path.read_text()))

    def enters(self, site):
        """Waits until the run counts on a site that it could have finished without."""
        def has_lane():
            status = json.loads(harness.viaduct("status", self.dir, "--json").stdout or "{}")
            return any(each["name"] == site and each.get("takes_part")
                       for each in status.get("sites", ()))
        self.wait_for(has_lane)

    def notices(self, kind):
        return [each["text"] for each in harness.events(self.dir, "notice")
                if each["kind"] == kind]

    def check_result(self, steps=STEPS, halved=(0, 0)):
        """halved: where a round begins and ends in which one of two sites has lost its change."""
        weight = velocity = common = 0.0
        for step in range(steps):
            common = weight if step == halved[0] else common
            weight = (weight + common) / 2 if step == halved[1] else weight
            velocity = 0.5 * velocity + weight - step
            weight -= 0.125 * velocity
        report = harness.report(self.dir)
        assert (report["status"], report["steps"]) == ("completed", steps), self.story()
        assert report["checkpoint"]["path"] == f"ckpt/hub/step-{steps:08}"
        assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)
        exported = load_file(self.dir / "export/float/model.safetensors")["w"]
        assert numpy.unique(exported).tolist() == [pytest.approx(weight, rel=1e-5)]


class Forwarder(threading.Thread):
    """A port that leads to `target`, until the end of its `with` block."""

    def __init__(self):
        super().__init__(daemon=True)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.target, self.open, self.is_cut = None, True, False

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self.open = False
        self.join()

    def _accept(self, sockets):
        near, _ = self._listener.accept()
        host, _, port = self.target.rpartition(":")
        try:
            far = socket.create_connection((host, int(port)))
        except OSError:
            near.close()
            return
        sockets.register(near, selectors.EVENT_READ, far)
        sockets.register(far, selectors.EVENT_READ, near)

    def run(self):
        with selectors.DefaultSelector() as sockets:
            sockets.register(self._listener, selectors.EVENT_READ)
            while self.open:
                for key, _ in sockets.select(0.05):
                    if key.data is None:
                        self._accept(sockets)
                    elif key.fileobj.fileno() >= 0 and (self.is_cut
                                                        or not _pass_on(key.fileobj, key.data)):
                        for end in (key.fileobj, key.data):
                            sockets.unregister(end)
                            end.close()
            for key in list(sockets.get_map().values()):
                key.fileobj.close()


def _pass_on(source, target):
    with contextlib.suppress(OSError):
        data = source.recv(1 << 16)
        target.sendall(data)
        return bool(data)
    return False
