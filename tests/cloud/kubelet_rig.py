"""Stands in for scheduler and kubelet, so that Kubernetes' own Job controller can replace pods."""
import contextlib
import itertools
import json
import shutil
import subprocess
import threading
from pathlib import Path

from cloud import pod_rig

INDEX = "batch.kubernetes.io/job-completion-index"
# A host of its own has its own sockets too.
OWN_SOCKETS = ("unshare", "--mount", "sh", "-c", "mkdir -p -m 700 /tmp/viaduct-0 && "
               'mount -t tmpfs -o mode=700 tmpfs /tmp/viaduct-0 && exec "$@"', "sh")


class Kubelet(threading.Thread):
    """Runs the pods of the namespace `default`, on each of `hosts` in turn."""

    def __init__(self, kubectl, folder, hosts):
        super().__init__(daemon=True)
        self.kubectl, self.folder, self.hosts = kubectl, folder, itertools.cycle(hosts)
        self.processes, self.codes, self.signalled = {}, {}, set()
        self.ending = threading.Event()

    def run(self):
        while not self.ending.wait(1):
            for pod in json.loads(self.kubectl("get", "pods", "-o", "json"))["items"]:
                self.follow(pod["metadata"]["name"], pod["metadata"])

    def follow(self, name, metadata):
        deleted = "deletionTimestamp" in metadata
        if name not in self.processes and not deleted:
            self.begin(name, metadata["annotations"][INDEX])
        elif name in self.processes and name not in self.codes:
            self.watch(name, deleted)
        elif deleted:
            self.kubectl("delete", "pod", name, "--force", "--wait=false", "--ignore-not-found")

    def begin(self, name, index):
        self.kubectl.create({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name},
                             "target": {"kind": "Node", "name": "any"}})
        self.processes[name] = pod_rig.start_pod(
            self.kubectl.objects("default"), index, self.folder, (*next(self.hosts), *OWN_SOCKETS))
        self.report(name, "Running", running={})

    def watch(self, name, deleted):
        code = self.processes[name].poll()
        if code is not None:
            self.codes[name] = code
            self.report(name, "Failed" if code else "Succeeded", terminated={"exitCode": code})
        elif deleted and name not in self.signalled:
            self.signalled.add(name)
            self.processes[name].terminate()

    def report(self, name, phase, **state):
        status = {"phase": phase, "containerStatuses": [{
            "name": "viaduct", "image": "any", "imageID": "", "ready": False, "restartCount": 0,
            "state": state}]}
        self.kubectl("patch", "pod", name, "--subresource=status", "--type=merge", "-p",
                     json.dumps({"status": status}))


@contextlib.contextmanager
def running_pods(kubectl, folder, hosts):
    program = Path(shutil.which("kube-apiserver")).resolve().with_name("kube-controller-manager")
    with (kubectl.folder / "controller.log").open("w") as log:
        controller = subprocess.Popen(
            [*kubectl.before, program, f"--kubeconfig={kubectl.config}", "--secure-port=0",
             "--controllers=job,garbagecollector", "--leader-elect=false"], stdout=log, stderr=log)
    kubelet = Kubelet(kubectl, folder, hosts)
    kubelet.start()
    try:
        yield kubelet
    finally:
        kubelet.ending.set()
        kubelet.join()
        controller.kill()
        controller.wait()
