"""A Kubernetes cluster in lan.py. Its one node is the guest, and its control plane is outside.

A kubelet changes the settings of its kernel, so it runs only in the guest.

The node has containerd, runc and one CPU, so the tests lower the resources that the pods request.
"""
import base64
import json
import shutil
from pathlib import Path

from cloud import pod_rig
from cluster import image
from cluster.lan import ADDRESSES

NODE, API_PORT = ADDRESSES["guest"], 6443
PODS, SERVICES = "10.88.0.0/24", "10.0.0.0/24"
CONTROLLERS = "job,garbagecollector,persistentvolume-binder,endpointslice"
CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image.NAME}"
cni.bin_dir = "/usr/lib/cni"
"""
NETWORK = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": {
    "type": "host-local", "subnet": PODS, "routes": [{"dst": "0.0.0.0/0"}]}}]}
KUBELET = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
           "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
           "authorization": {"mode": "AlwaysAllow"}, "resolvConf": "",
           "makeIPTablesUtilChains": False}
# The kubelet refuses a CPU without a clock speed, and the guest's kernel states none.
CLOCK_SPEED = ("(cat /proc/cpuinfo; echo 'cpu MHz : 2000.0') >/run/cpuinfo; "
               "mount --bind /run/cpuinfo /proc/cpuinfo")
OPTIONS = {"kubelet": f"--config=/etc/kubelet.json --node-ip={NODE}"}


def _program(name):
    return Path(shutil.which("kube-apiserver")).resolve().with_name(name)


class Kubernetes:
    """Call it like kubectl. `config` is a kubeconfig for all hosts."""

    def __init__(self, lan, files=None):
        """Switches the guest on. files: texts that the image also has, by their path."""
        self.lan, self.config = lan, lan.folder / "kubeconfig"
        self._start_control_plane()
        self._install_node(files or {})
        lan.guest.switch_on()
        lan.guest.run("systemctl enable --now containerd", "ctr -n k8s.io image import /image.tar",
                      CLOCK_SPEED, "systemctl start kubelet")
        lan.wait_for(lambda: "True" in self(
            "get", "nodes", "-o", "jsonpath={..conditions[?(@.type=='Ready')].status}"))
        self("taint", "node", NODE, "node.kubernetes.io/not-ready-")
        self.kubectl.create({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"},
            "spec": {"capacity": {"storage": "100Gi"}, "hostPath": {"path": "/volume"},
                     "accessModes": ["ReadWriteOnce", "ReadWriteMany"]}})

    def __call__(self, *words, **more):
        return self.kubectl(*words, **more)

    def _start_control_plane(self):
        switch, folder = self.lan.switch, self.lan.folder / "kubernetes"
        folder.mkdir()
        self.kubectl = self.lan.enter_context(
            pod_rig.cluster(folder, ("nsenter", f"--net=/proc/{switch.pid}/ns/net")))
        for name, *words in (["kube-scheduler"],
                             ["kube-controller-manager", f"--controllers={CONTROLLERS}"]):
            switch.start(_program(name), f"--kubeconfig={self.kubectl.config}", "--secure-port=0",
                         "--leader-elect=false", *words, env=self.kubectl.env)
        # The API server listens only on loopback.
        config = json.loads(self.kubectl.config.read_text())
        server = config["clusters"][0]["cluster"]
        switch.start("socat", f"tcp-listen:{API_PORT},fork",
                     server["server"].replace("https://", "tcp:"))
        authority = base64.b64encode(Path(server.pop("certificate-authority")).read_bytes())
        server.update({"server": f"https://{ADDRESSES['switch']}:{API_PORT}",
                       "tls-server-name": "kubernetes",
                       "certificate-authority-data": authority.decode()})
        del config["clusters"][1:], config["contexts"][1:]
        self.config.write_text(json.dumps(config))

    def _install_node(self, files):
        guest = self.lan.guest
        image.write(guest.root / "image.tar", guest.root / "local", files)
        guest.write("/etc/containerd/config.toml", CONTAINERD)
        guest.write("/etc/cni/net.d/pods.conflist", json.dumps(NETWORK))
        guest.write("/etc/kubelet.json", json.dumps(KUBELET))
        guest.write("/etc/kubeconfig", self.config.read_text())
        (guest.root / "volume").mkdir()
        for name, options in OPTIONS.items():
            shutil.copy(_program(name), guest.root / "local/bin")
            guest.write(f"/etc/systemd/system/{name}.service",
                        f"[Service]\nEnvironment=GOGC=400\nExecStart={name} {options} "
                        f"--kubeconfig=/etc/kubeconfig --hostname-override={NODE}\n")

    def connect(self, host):
        """Gives the host a way to the pods and the Services. Returns its variables for kubectl."""
        host.administer(*(f"ip route add {network} via {NODE}" for network in (PODS, SERVICES)))
        return {**self.kubectl.env, "KUBECONFIG": self.config, "KUBECACHEDIR": "/tmp/kubectl",
                "PATH": f"{host.variables['PATH']}:{_program('kubectl').parent}"}

    def pods(self):
        return json.loads(self("get", "pods", "-o", "json"))["items"]

    def evict(self, pod):
        """As `kubectl drain` does."""
        name = pod["metadata"]["name"]
        self("create", "--raw", f"/api/v1/namespaces/default/pods/{name}/eviction", "-f", "-",
             text=json.dumps({"apiVersion": "policy/v1", "kind": "Eviction",
                              "metadata": {"name": name}}))

    def kill(self, pod):
        """Ends the pod's processes without a warning."""
        (container,) = pod["status"]["containerStatuses"]
        self.lan.guest.run("ctr -n k8s.io task kill -s KILL "
                           + container["containerID"].removeprefix("containerd://"))
