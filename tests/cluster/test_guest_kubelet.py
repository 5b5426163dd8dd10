"""A real kubelet runs the Job of a site with `via: kubernetes`."""
import json

import harness
import pytest
from cluster import image, machine
from cluster.home import Home
from cluster.kube import Kubernetes
from cluster.lan import Lan

SMALL = {"requests": {"cpu": "100m"}}       # the node has one CPU


@pytest.fixture
def lan(program, tools):
    assert not machine.why_not()
    tools("kubernetes")
    with Lan() as started:
        yield started


def job_status(kubectl):
    (job,) = json.loads(kubectl("get", "jobs", "-o", "json"))["items"]
    return job["status"]


def test_a_site_of_two_pods_outlives_an_eviction_and_a_kill(lan):
    kubectl, host = Kubernetes(lan), lan.add("a")
    kubectl.kubectl.create({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "training"},
        "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}})
    host.path("pods.yaml").write_text(json.dumps({"spec": {"template": {"spec": {
        "containers": [{"name": "viaduct", "resources": SMALL}]}}}}))
    site = {"via": "kubernetes", "nodes": 2, "ranks": 2,
            "kubernetes": {"image": image.NAME, "volume": "training", "patch": "pods.yaml"}}
    home = Home(lan, host, site, holds=[7, 12], env=kubectl.connect(host))

    home.held(7)
    # The image's shell is busybox. Each rank has the shell that ends it when its parent dies.
    assert lan.guest.run("pgrep -c -f '^sh .* viaduct-keeper '") == "2\n"
    kubectl.evict(kubectl.pods()[0])
    home.resume(7)
    assert not harness.events(home.dir, "dead") and "failed" not in job_status(kubectl)
    home.held(12)
    kubectl.kill([pod for pod in kubectl.pods() if pod["status"]["phase"] == "Running"][1])
    lan.wait_for(lambda: job_status(kubectl).get("failed") == 1)
    home.resume(12)

    save = home.ends_undisturbed()
    assert lan.guest.run("cat /volume/out/save.json") == save
    assert home.first_steps() == [0, 5, 10]
    assert not kubectl.kubectl.objects("default")
    lan.wait_for(lambda: not kubectl.pods())
