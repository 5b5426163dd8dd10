"""The test cluster: its hosts, their networks and their disks.

A Slurm cluster whose nodes share NFS, and a rented machine behind a NAT, all on this machine. Each
host is a set of namespaces, which ends with the test. The cluster needs root.

    server --+-- n0     slurmd
     (NFS)   +-- n1     slurmd
             +-- login  slurmctld, viaduct relay ---- router (NAT) ---- cloud  viaduct join

The user `alice` has her home on NFS, and each of the three hosts has its own client with its own
caches. The user `ubuntu` of the cloud machine has a local disk. That machine reaches only the login
node, and no host can connect to it.

up.py gives a shell on the login node. A test takes the fixture `cluster`, and runs a program with
`Job` of job.py, whose `reference()` runs it without Viaduct on the same mounts. `CLUSTER_KEEP=1`
keeps the cluster's files, and `TEST_PATIENCE_S` sets the limit of each wait.

The hosts mount the model of NFS in nfs_model.py. Any of these tests also runs unchanged on Linux's
own client and server, with their default caches:

    tests/deps.sh long
    python3 tests/cluster/guest.py --nfs 4.2 build/venv-oracle/bin/python -m pytest FILE

That guest has one CPU and slow system calls, so it shows right or wrong but no timings.
"""
import compileall
import contextlib
import functools
import os
import shutil
import tempfile
from pathlib import Path

import harness
import slurm_cluster
from cluster import nfs
from cluster.host import PATIENCE_S, ROOT, Host, User
from cluster.slurm import Slurm

CLUSTER_USER = User("alice", 4321, Path("/home/alice"))
CLOUD_USER = User("ubuntu", 4322, Path("/home/ubuntu"))
INSIDE = "10.80.0"
LOGIN_OUTSIDE, ROUTER_OUTSIDE = "192.0.2.1", "192.0.2.2"
ROUTER_INSIDE, CLOUD = "192.168.7.1", "192.168.7.2"
FIRST_NAT_PORT, SYN_BYTES = 20000, 60
# The guest's kernel has no nftables for IPv4.
IPTABLES = "iptables-legacy" if os.environ.get("CLUSTER_GUEST") else "iptables"


def why_not():
    """The reason why this machine cannot have the cluster; empty when it can."""
    return slurm_cluster.why_not() or ("" if os.path.exists("/dev/fuse") else "no /dev/fuse")


def _address(device, address):
    return f"ip address add {address}/24 dev {device}; ip link set {device} up"


class Cluster(contextlib.ExitStack, harness.Watched):
    """A context manager. All that runs on its hosts ends with it.

    login, nodes: hosts that mount their user's home by NFS, each with a client of its own
    export:       that home on the server's disk, which no cache hides
    cloud:        a host behind a NAT, which reaches only the login node
    notes:        a local folder that all hosts may write, for a test's gates and records
    """

    patience_s, poll_s = PATIENCE_S, 0.2

    def __init__(self, nodes=2, nat_ports=None, nfs_version=None):
        """nat_ports: how many TCP connections the cloud can have to one address and port."""
        super().__init__()
        self.nfs_version = nfs_version or os.environ.get("CLUSTER_NFS", nfs.MODEL)
        self.folder = Path(tempfile.mkdtemp(prefix="viaduct-cluster-"))
        self.export, self.notes = self.folder / "export", self.folder / "notes"
        try:
            self._make_folders()
            self._make_site([f"n{index}" for index in range(nodes)])
            self._make_cloud(nat_ports)
        except BaseException:
            self.close()
            raise

    def _make_folders(self):
        if os.environ.get("CLUSTER_KEEP"):
            self.callback(print, f"the cluster's files are in {self.folder}")
        else:
            self.callback(shutil.rmtree, self.folder)
        self.folder.chmod(0o755)
        for name, user, mode in (("log", ROOT, 0o755), ("notes", ROOT, 0o777),
                                 ("export", CLUSTER_USER, 0o755), ("cloud", CLOUD_USER, 0o755)):
            (self.folder / name).mkdir()
            (self.folder / name).chmod(mode)
            os.chown(self.folder / name, user.uid, user.uid)
        # The users cannot write to the clone, so each of their processes would compile it.
        compileall.compile_dir(harness.ROOT / "python/viaduct", quiet=2)

    def _host(self, name, user, addresses):
        host = self.enter_context(contextlib.closing(Host(name, self.folder, user, addresses)))
        host.variables["CLUSTER_NOTES"] = str(self.notes)
        return host

    def _make_site(self, names):
        addresses = {name: f"{INSIDE}.{number}"
                     for number, name in enumerate(["server", "login", *names], 1)}
        server = self._host("server", ROOT, addresses)
        server.administer("ip link add switch type bridge", _address("switch", addresses["server"]))
        disk = self.enter_context(
            nfs.Model(self.export) if self.nfs_version == nfs.MODEL
            else nfs.Real(self.export, self.nfs_version, server, f"{INSIDE}.0/24"))
        self.login, *self.nodes = (self._host(name, CLUSTER_USER, addresses)
                                   for name in ["login", *names])
        for host in self.login, *self.nodes:
            host.wire("eth0", server, host.name)
            server.administer(f"ip link set {host.name} master switch up")
            host.administer(_address("eth0", addresses[host.name]))
            disk.mount(host)

    def _make_cloud(self, nat_ports):
        self.router = self._host("router", ROOT, {})
        self.cloud = self._host("cloud", CLOUD_USER, {"cloud": CLOUD, "login": LOGIN_OUTSIDE})
        self.login.wire("eth1", self.router, "outside")
        self.cloud.wire("eth0", self.router, "inside")
        self.login.administer(_address("eth1", LOGIN_OUTSIDE))
        self.cloud.administer(_address("eth0", CLOUD), f"ip route add default via {ROUTER_INSIDE}",
                              f"mount --bind {self.folder}/cloud {self.cloud.home}")
        ports = f"--to-ports {FIRST_NAT_PORT}-{FIRST_NAT_PORT + nat_ports - 1}" if nat_ports else ""
        self.router.administer(
            _address("outside", ROUTER_OUTSIDE), _address("inside", ROUTER_INSIDE),
            "echo 1 >/proc/sys/net/ipv4/ip_forward",
            f"{IPTABLES} -t nat -A POSTROUTING -o outside -p tcp -j MASQUERADE {ports}",
            f"{IPTABLES} -A FORWARD -i outside -m conntrack --ctstate NEW -j DROP")

    @functools.cached_property
    def slurm(self):
        """It starts at the first use."""
        return Slurm(self.folder, self.login, self.nodes, self.story)

    @contextlib.contextmanager
    def _dropping(self, packets):
        self.router.administer(f"{IPTABLES} -I FORWARD {packets} -j DROP")
        try:
            yield
        finally:
            self.router.administer(f"{IPTABLES} -D FORWARD {packets} -j DROP")

    def link_paused(self):
        """Meanwhile, the router drops all packets between the sites, and tells neither."""
        return self._dropping("")

    def ports_held(self, free):
        """Meanwhile, the cloud gets only so many new connections.

        A cloud's NAT keeps the ports of closed connections. Linux's NAT may reuse them at once.
        """
        return self._dropping(f"-p tcp --syn -m quota ! --quota {free * SYN_BYTES}")

    def story(self):
        """The end of what each background command has printed."""
        return "\n".join(f"{log.name}: {line[:300]}"
                         for log in sorted((self.folder / "log").iterdir())
                         for line in log.read_text(errors="replace").splitlines()[-8:])
