"""The cluster's NFS: the model, or Linux's own server and clients with their default caches."""
import contextlib
import os
import subprocess
import sys

import harness

MODEL = "model"
VERSIONS = ("3", "4.2")
# Each host has its own state of NFS. Version 3 locks with the help of statd.
HELPERS = ("mount -t tmpfs tmpfs /var/lib/nfs", "mkdir -p /run/rpcbind /var/lib/nfs/{sm,sm.bak}",
           "rpcbind", "rpc.statd --no-notify")


class Model(contextlib.ExitStack):
    """Its clients run outside of the hosts, as a kernel does."""

    def __init__(self, export):
        super().__init__()
        self._export = export

    def mount(self, host):
        client = self.enter_context(subprocess.Popen(
            [sys.executable, "-S", "-m", "cluster.nfs_model", self._export, str(host.pid),
             host.home], stdout=subprocess.PIPE, env={"PYTHONPATH": str(harness.ROOT / "tests")},
            start_new_session=True))
        self.callback(client.kill)
        client.stdout.read()
        assert host.path().stat().st_dev != host.path("..").stat().st_dev, "the model has no mount"


class Real(contextlib.ExitStack):
    """Needs the guest's kernel (guest.py)."""

    def __init__(self, export, version, server, network):
        super().__init__()
        assert version in VERSIONS, f"CLUSTER_NFS is {MODEL} or one of {VERSIONS}, not {version}"
        assert os.environ.get("CLUSTER_GUEST"), "real NFS runs only below tests/cluster/guest.py"
        self._version = version
        self._source = f"{server.name}:{export if version == '3' else '/'}"
        server.administer(
            *HELPERS, "touch /var/lib/nfs/{etab,rmtab}",
            "mount -t nfsd nfsd /proc/fs/nfsd",
            f"exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=0 {network}:{export}",
            "rpc.mountd", "rpc.nfsd --grace-time 10 4")    # the shortest wait after a start

    def mount(self, host):
        host.administer(*HELPERS,
                        f"mount -t nfs -o vers={self._version} {self._source} {host.home}")
