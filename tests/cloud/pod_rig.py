"""A real kube-apiserver on loopback, and the pods of a Job as local processes.

No kubelet runs here, so the tests start the pods and write their status themselves.
tests/cluster/kube.py has a real kubelet.
"""
import base64
import contextlib
import json
import os
import re
import secrets
import subprocess
from pathlib import Path

import harness

PATIENCE_S = 240


class Cluster:
    """Each kubectl, also that of a run, sees only the kubeconfig in `folder`."""

    def __init__(self, folder, before):
        self.before = before
        self.folder, self.config = folder, folder / "kubeconfig"
        self.env = {"KUBECONFIG": str(self.config), "KUBECACHEDIR": str(folder / "cache"),
                    "KUBERC": "off", "KUBERNETES_SERVICE_HOST": "", "KUBERNETES_MASTER": "",
                    "GOGC": "400"}      # collections are much of a start of these programs

    def __call__(self, *words, text=None, check=True):
        result = subprocess.run([*self.before, "kubectl", *map(str, words)], input=text, text=True,
                                capture_output=True, env={**os.environ, **self.env}, check=False)
        assert not check or result.returncode == 0, result.stderr
        return result.stdout

    def create(self, *objects):
        self("create", "-f", "-", text="\n".join(map(json.dumps, objects)))

    def objects(self, namespace):
        """The Job and the Secret, by kind."""
        items = json.loads(self("get", "jobs,secrets", "-n", namespace, "-o", "json"))["items"]
        assert len({item["kind"] for item in items}) == len(items)
        return {item["kind"]: item for item in items}


@contextlib.contextmanager
def cluster(folder, before=()):
    """Contexts: `admin`, which is current; `guest`, who has no rights; `down`, without a server."""
    kubectl, (client, peer, api, closed) = Cluster(folder, before), harness.free_ports(4)
    tokens = {"admin": secrets.token_hex(16), "guest": secrets.token_hex(16)}
    (folder / "tokens.csv").write_text(f"{tokens['admin']},admin,1,system:masters\n"
                                       f"{tokens['guest']},guest,2\n")
    subprocess.run(["openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out",
                    folder / "key"], check=True)
    kubectl.config.write_text(json.dumps({
        "apiVersion": "v1", "kind": "Config", "current-context": "admin",
        "clusters": [{"name": name, "cluster": {
            "server": f"https://127.0.0.1:{port}",
            "certificate-authority": f"{folder}/certs/apiserver.crt"}}
            for name, port in (("up", api), ("down", closed))],
        "users": [{"name": name, "user": {"token": token}} for name, token in tokens.items()],
        "contexts": [{"name": name, "context": {"cluster": server, "user": user}}
                     for name, server, user in (("admin", "up", "admin"), ("guest", "up", "guest"),
                                                ("down", "down", "guest"))]}))
    etcd, peers = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
    commands = [
        ["etcd", "--data-dir=etcd", f"--listen-client-urls={etcd}",
         f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peers}",
         f"--initial-advertise-peer-urls={peers}", f"--initial-cluster=default={peers}"],
        ["kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1",
         "--advertise-address=127.0.0.1", f"--secure-port={api}", "--cert-dir=certs",
         "--permit-address-sharing", "--endpoint-reconciler-type=none",
         "--token-auth-file=tokens.csv", "--authorization-mode=RBAC",
         "--disable-admission-plugins=ServiceAccount",
         "--service-account-key-file=key", "--service-account-signing-key-file=key",
         "--service-account-issuer=https://127.0.0.1", "--service-cluster-ip-range=10.0.0.0/24",
         "--watch-cache=false"]]
    with (folder / "cluster.log").open("w") as log:
        processes = [subprocess.Popen([*before, *words], cwd=folder, stdout=log, stderr=log,
                                      env={**os.environ, **kubectl.env}) for words in commands]
    try:
        def is_ready():     # a start of kubectl is dear
            return ("Serving securely" in (folder / "cluster.log").read_text()
                    and kubectl("get", "--raw=/readyz", check=False) == "ok")
        harness.wait_for(is_ready, 300, every=1, running=processes,
                         story=lambda: (folder / "cluster.log").read_text()[-2000:])
        yield kubectl
    finally:
        for process in processes:
            process.kill()
            process.wait()


def namespace(name):
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}


def token_of(objects):
    return base64.b64decode(objects["Secret"]["data"]["token"]).decode()


def start_pod(objects, index, folder, before=(), **env):
    """As a kubelet would. The volume's mount path must exist on this machine."""
    pod = objects["Job"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    (volume,) = (v["name"] for v in pod["volumes"] if v.get("secret", {}).get("secretName")
                 == objects["Secret"]["metadata"]["name"])
    (mount,) = (m["mountPath"] for m in container["volumeMounts"] if m["name"] == volume)
    own = Path(folder) / f"pod-{index}-{secrets.token_hex(4)}"
    (own / "shm").mkdir(parents=True)
    (own / "token").write_text(token_of(objects))
    fields = {"metadata.annotations['batch.kubernetes.io/job-completion-index']": str(index)}
    variables = {v["name"]: fields[v["valueFrom"]["fieldRef"]["fieldPath"]]
                 for v in container["env"]}
    words = [re.sub(r"\$\$|\$\((\w+)\)", lambda m: variables[m[1]] if m[1] else "$", word)
             .replace(mount, str(own)) for word in container["command"] + container["args"]]
    with (Path(folder) / "output").open("a") as output:
        return subprocess.Popen(
            [*before, *words], cwd=container["workingDir"], stdout=output, stderr=output,
            start_new_session=True, env=harness.environment(
                PATH=f"{Path(harness.PROGRAM).parent}:{os.environ['PATH']}",
                VIADUCT_SHM_DIR=str(own / "shm"), **variables, **env))


def after_exit(objects, code):
    """What the Job's policy does with a pod that ends so."""
    rules = objects["Job"]["spec"]["podFailurePolicy"]["rules"]
    return next((rule["action"] for rule in rules
                 if code in rule.get("onExitCodes", {}).get("values", ())), "Count")
