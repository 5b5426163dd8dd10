"""A slow run with two joined sites and people, for test_access.py."""
import contextlib
import functools
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import time
from pathlib import Path

import harness

SLOW = harness.paced(lane_ms=40)
ESTABLISHED, LISTEN = "01", "0A"


def sockets(folder, state, role=None):
    """(own port, other port) of the TCP sockets of a folder's processes."""
    held = set()
    for pid, _ in harness.processes(folder, role):
        for fd in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):
                held.add(os.readlink(fd))
    rows = (line.split() for table in Path("/proc/net").glob("tcp*")
            for line in table.read_text().splitlines()[1:])
    return {(int(row[1][-4:], 16), int(row[2][-4:], 16)) for row in rows
            if row[3] == state and f"socket:[{row[9]}]" in held}


def openssl(*words):
    return subprocess.run(["openssl", *map(str, words)], capture_output=True, text=True,
                          check=False)


@functools.cache    # tests poll has_expired
def end_of(pem):
    line = subprocess.check_output(["openssl", "x509", "-noout", "-enddate"], input=pem, text=True)
    return ssl.cert_time_to_seconds(line.strip().split("=")[1])


def has_expired(certificate):
    return end_of(Path(certificate).read_text()) + 1.1 < time.time()


def sign_again(certificate, authority, days):
    name = openssl("x509", "-in", certificate, "-noout", "-ext", "subjectAltName").stdout
    request = certificate.with_name("request")
    openssl("req", "-new", "-key", certificate.with_name("own.key"), "-subj", "/CN=again",
            "-addext", f"subjectAltName={name.split()[-1]}", "-out", request)
    new = openssl("x509", "-req", "-in", request, "-copy_extensions", "copy", "-days", days,
                  "-CA", authority / "ca.pem", "-CAkey", authority / "ca.key", "-set_serial", 1)
    assert new.returncode == 0, new.stderr
    certificate.write_text(new.stdout)


def node_keys(run):
    """The newest key that the coordinator has seen in the handshake of each process."""
    return dict(re.findall(r'"([^"]+) has the node key (\w+)',
                           (run / "log/coordinator.jsonl").read_text()))


class Run(harness.Watched):
    def __init__(self, folder, gateway=False, steps=100000, edge=None, **variables):
        self.folder, self.dir = folder, folder / "run"
        port, self.metrics_port = harness.free_ports(2)
        address = f"127.0.0.1:{port}"
        way = {"door": "home"} if gateway else {"listen": address, "address": address}
        self.spec = harness.tiny_spec(
            folder, export=None, checkpoint={"every": "1000 steps"},
            train={"steps": steps, "batch": 16, "lanes": 4, "seed": 7, "deterministic": True,
                   "optimizer": {"name": "sgd", "lr": 0.02}},
            sites=[{"name": "home", "ps_shards": 1, **({"door": address} if gateway else {})},
                   {"name": "edge", "via": "join", "ps_shards": 1, **(edge or {})},
                   {"name": "other", "via": "join"}],
            coordinator={**way, "metrics": f"0.0.0.0:{self.metrics_port}"})
        # No deadline may do the work of a revocation.
        self.variables = {"VIADUCT_LEASE_MS": "600000", **variables}
        self.start()

    def story(self):
        return harness.logs(self.dir)

    def events(self, kind):
        return harness.events(self.dir, kind)

    def trains(self):
        step = harness.step_of(self.dir)
        self.wait_for(lambda: harness.step_of(self.dir) > step + 2
                      or self.process.poll() is not None)
        assert self.process.poll() is None, self.process.stderr.read()

    def start(self, *words):
        self.process = harness.start(self.spec, self.dir, *words, failpoint=SLOW, **self.variables)
        self.trains()

    def resume(self):
        self.process.communicate(timeout=harness.TIMEOUT_S)
        assert harness.report(self.dir)["status"] == "stopped"
        self.start("--resume")

    def call(self, verb, *words):
        result = harness.viaduct(verb, self.dir, *words)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def token(self, site):
        return shutil.copy(self.call("token", "--site", site), self.folder)

    def start_join(self, site, folder=None):
        return spawn("join", "--token", self.folder / f"{site}.token",
                     "--dir", self.folder / (folder or site))

    def join(self, site, folder=None, new_token=True):
        if new_token:
            self.token(site)
        before = len(self.events("site works"))
        process = self.start_join(site, folder)
        self.wait_for(lambda: len(self.events("site works")) > before or process.poll() is not None)
        assert process.poll() is None, process.stderr.read()
        return process

    def login(self, user, role, folder=None):
        token, folder = self.call("grant", "--user", user, "--role", role), folder or user
        result = harness.viaduct("login", "--token", token, "--dir", self.folder / folder)
        assert result.returncode == 0, result.stderr
        return self.folder / folder

    def keys(self, name):
        return [entry["key"] for entry in json.loads(self.call("access", "--json"))["access"]
                if entry["name"] == name and entry["key"] and entry["state"] == "valid"]

    def links_to(self, site, role=None):
        """Connections that the processes at home hold to that site."""
        theirs = {(far, near) for near, far in sockets(self.folder / site, ESTABLISHED)}
        return theirs & sockets(self.dir, ESTABLISHED, role)

    @contextlib.contextmanager
    def paused(self, site):
        """The site closes no connection by itself."""
        pids = [pid for pid, _ in harness.processes(self.folder / site)]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def scraper(self, certificate, key):
        context = ssl.create_default_context(cafile=self.dir / "state/tls/ca.pem")
        context.check_hostname = False
        context.load_cert_chain(certificate, key)
        return http.client.HTTPSConnection("127.0.0.1", self.metrics_port, context=context)


def reads_metrics(connection):
    with contextlib.closing(connection), contextlib.suppress(OSError):
        connection.request("GET", "/metrics")
        return connection.getresponse().status == 200
    return False


def spawn(*words):
    return subprocess.Popen([harness.PROGRAM, *map(str, words)], stdout=subprocess.PIPE,
                            stderr=subprocess.PIPE, text=True, env=harness.environment())


def ends_as_revoked(process):
    text = process.communicate(timeout=harness.TIMEOUT_S)[1]
    assert (process.returncode, "was revoked" in text) == (5, True), text
