"""`via: kubernetes` against a real kube-apiserver. A built-in model has reference weights."""
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from cloud import pod_rig, service_rig
from cloud.pod_rig import PATIENCE_S

sys.path.append(str(harness.ROOT / "tests/loop"))
from takeover_runs import Lost, kill_all


@pytest.fixture(scope="module")
def kubectl(program, tools):
    tools("kubernetes")
    with harness.workspace() as folder, pod_rig.cluster(Path(folder)) as call:
        yield call


class Run(harness.Watched):
    patience_s, poll_s = PATIENCE_S, 0.1

    def __init__(self, folder, kubectl, space, **kubernetes):
        self.folder, self.dir, self.output = folder, folder / "run", folder / "output"
        self.kubectl, self.space = kubectl, space
        (folder / "volume").mkdir()
        self.site = {"name": "cloud", "via": "kubernetes", "nodes": 2, "ranks": 2, "kubernetes": {
            "image": "registry.example.org/train:1", "volume": "data", "namespace": space,
            "mount": str(folder / "volume"), **kubernetes}}
        home = {"name": "home", "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
        self.spec = harness.tiny_spec(
            folder, sites=[home, self.site], coordinator={"door": "home"}, export=None,
            checkpoint={"every": "50 steps"},
            train={"steps": 1000000, "batch": 16, "lanes": 4, "deterministic": True,
                   "optimizer": {"name": "adamw", "lr": 0.001, "schedule": "constant"}})

    def start(self, *words):
        """Returns when the Job is submitted."""
        before = self.said().count("site cloud: submitted")
        with self.output.open("a") as output:
            process = subprocess.Popen(
                [harness.PROGRAM, "run", self.spec, "--dir", self.dir, *words], stdout=output,
                stderr=output,
                env=harness.environment(harness.paced(lane_ms=60), **self.kubectl.env))
        self.wait_for(lambda: self.said().count("site cloud: submitted") > before)
        return process

    def to_end(self, *words, **env):
        return harness.run(self.spec, self.dir, *words, timeout=PATIENCE_S,
                           **{**self.kubectl.env, **env})

    def said(self):
        return self.output.read_text() if self.output.exists() else ""

    def story(self):
        folders = [self.dir, *self.folder.glob("volume/viaduct/*")]
        return "\n".join([self.said()[-4000:], *map(harness.logs, folders)])

    def works(self, start):
        """Calls `start`, and returns its result once the site has contributed to a step."""
        before = len(harness.events(self.dir, "site works"))
        result = start()
        self.wait_for(lambda: len(harness.events(self.dir, "site works")) > before)
        return result

    def pods(self, objects, *indices):
        return self.works(lambda: [pod_rig.start_pod(objects, i, self.folder) for i in indices])

    def end(self, *processes):
        return [process.wait(PATIENCE_S) for process in processes]


def test_pods_train_through_an_eviction_a_stop_and_a_resume(workspace, kubectl):
    kubectl.create(pod_rig.namespace("train"))
    images = workspace / "volume/$(JOB_COMPLETION_INDEX).gz"
    run = Run(workspace, kubectl, "train", overrides=[f"data.train.images={images}"])
    images.symlink_to(json.loads(Path(run.spec).read_text())["data"]["train"]["images"])
    supervisor = run.start()
    first = kubectl.objects("train")
    job = first["Job"]["spec"]
    assert (job["completionMode"], job["completions"], job["parallelism"]) == ("Indexed", 2, 2)
    (owner,) = first["Secret"]["metadata"]["ownerReferences"]
    assert owner["uid"] == first["Job"]["metadata"]["uid"]
    pods = run.pods(first, 1, 0)

    for evicted in 1, 0:
        pods[1 - evicted].terminate()
        assert run.end(pods[1 - evicted]) == [143], run.story()
        assert pod_rig.after_exit(first, 143) == "Ignore"
        if evicted == 0:    # as if the first pod had died before it could note that
            next(workspace.glob("volume/viaduct/*/state/used-token")).unlink()
        (pods[1 - evicted],) = run.pods(first, evicted)
    assert "drained on request" in {e["text"] for e in harness.events(run.dir, "site left")}

    kubectl("config", "use-context", "down")    # the run keeps the cluster that it began with
    try:
        assert harness.viaduct("stop", run.dir, timeout=PATIENCE_S).returncode == 0
        assert run.end(supervisor, *pods) == [0, 0, 0], run.story()
    finally:
        kubectl("config", "use-context", "admin")
    assert not kubectl.objects("train")

    supervisor = run.start("--resume", "checkpoint.keep=7")
    second = kubectl.objects("train")
    pods = run.pods(second, 0, 1)
    (site,) = workspace.glob("volume/viaduct/*")
    assert "keep: 7" in (site / "spec.yaml").read_text()
    assert harness.viaduct("drain", run.dir, "--site", "cloud", timeout=PATIENCE_S).returncode == 0
    assert run.end(*pods) == [0, 0], run.story()
    assert "stop and resume" in harness.viaduct("token", run.dir, "--site", "cloud").stderr

    supervisor.kill()       # leaves its Job, which the next start replaces
    supervisor.wait()
    run.wait_for(lambda: not harness.processes(run.dir))
    assert kubectl.objects("train").keys() == {"Job", "Secret"}
    steps = f"train.steps={harness.step_of(run.dir) + 20}"
    result = run.to_end("--resume", steps)
    assert not harness.complete(run.dir, result, harness.reference(run.spec, steps))
    assert not kubectl.objects("train")

    shown = [run.said(), result.stderr, json.dumps([first["Job"], first["Secret"]["metadata"]]),
             *(f.read_text() for top in (run.dir, site) for f in top.glob("log/*")
               if f.suffix in (".out", ".jsonl")),
             *(f.read_text() for f in run.dir.glob("state/kubernetes/*"))]
    secrets = {pod_rig.token_of(objects).split()[4] for objects in (first, second)}
    assert len(secrets) == 2 and not any(secret in text for secret in secrets for text in shown)


def test_a_pod_with_a_reusable_token_needs_no_volume(workspace, kubectl):
    kubectl.create(pod_rig.namespace("spot"))
    run = Run(workspace, kubectl, "spot")
    words = "sites.1.kubernetes.volume=null", "sites.1.token=reusable", "sites.1.nodes=1"
    for some in words[:2], words[::2]:
        refused = run.to_end(*some)
        assert refused.returncode == 2 and "volume: this key is required" in refused.stderr
    supervisor = run.start(*words)
    objects = kubectl.objects("spot")
    assert {"name": "data", "emptyDir": {}} in objects["Job"]["spec"]["template"]["spec"]["volumes"]
    (pod,) = run.pods(objects, 0)
    pod.terminate()
    assert pod_rig.after_exit(objects, *run.end(pod)) == "Ignore"
    shutil.rmtree(workspace / "volume/viaduct")
    (pod,) = run.pods(objects, 0)
    assert harness.viaduct("revoke", run.dir, "--site", "cloud").returncode == 0
    assert pod_rig.after_exit(objects, *run.end(pod)) == "FailJob"
    assert harness.viaduct("stop", run.dir, timeout=PATIENCE_S).returncode == 0
    assert run.end(supervisor) == [0] and not kubectl.objects("spot")


def test_gpus_and_a_patch_reach_the_job_and_troubles_reach_the_terminal(workspace, kubectl):
    kubectl.create(pod_rig.namespace("gpus"))
    (workspace / "patch.yaml").write_text(
        "spec: {template: {spec: {nodeSelector: {pool: h100}}}}\n")
    run = Run(workspace, kubectl, "gpus", patch="patch.yaml", memory="64Gi")
    supervisor = run.start("sites.1.gpus=8")
    job = kubectl.objects("gpus")["Job"]
    name, template = job["metadata"]["name"], job["spec"]["template"]
    assert template["spec"]["nodeSelector"] == {"pool": "h100"}
    assert template["spec"]["containers"][0]["resources"] == {
        "requests": {"cpu": "17"}, "limits": {"memory": "64Gi", "nvidia.com/gpu": "8"}}

    def container(**state):
        return {"containerStatuses": [{"name": "viaduct", "image": "x", "imageID": "",
                                       "ready": False, "restartCount": 0, "state": state}]}
    troubles = {
        "a pod waits for a node: Insufficient nvidia.com/gpu": {"conditions": [
            {"type": "PodScheduled", "status": "False", "message": "Insufficient nvidia.com/gpu"}]},
        "a pod cannot start: ErrImagePull: not found":
            container(waiting={"reason": "ErrImagePull", "message": "not found"}),
        f"pod {name}-2 ended with code 2 (Error): first last":
            container(terminated={"exitCode": 2, "reason": "Error", "message": "first\nlast\n"})}
    kubectl.create(
        *({"apiVersion": "v1", "kind": "Pod", "spec": template["spec"], "metadata": {
            **template["metadata"], "name": f"{name}-{i}", "namespace": "gpus"}} for i in range(3)),
        {"apiVersion": "v1", "kind": "Event", "metadata": {"name": "quota", "namespace": "gpus"},
         "involvedObject": {"kind": "Job", "name": name, "namespace": "gpus"},
         "reason": "FailedCreate", "message": "exceeded quota"})
    for i, status in enumerate(troubles.values()):
        kubectl("patch", "pod", f"{name}-{i}", "-n", "gpus", "--subresource=status", "--type=merge",
                "-p", json.dumps({"status": status}))
    told = [*troubles, "Kubernetes refused a pod: exceeded quota"]
    run.wait_for(lambda: all(f"site cloud: {text}" in run.said() for text in told))
    supervisor.terminate()
    assert run.end(supervisor) == [143], run.story()
    assert not kubectl.objects("gpus")


def test_an_old_coordinator_leaves_the_job_of_a_takeover(workspace, kubectl):
    kubectl.create(pod_rig.namespace("taken"))
    run = Run(workspace, kubectl, "taken")
    supervisor = run.start()
    name = kubectl.objects("taken")["Job"]["metadata"]["name"]
    kubectl("label", "-n", "taken", f"job/{name}", "viaduct-taken-over=true")
    before = kubectl.objects("taken")
    run.wait_for(lambda: harness.step_of(run.dir))
    supervisor.terminate()
    assert run.end(supervisor) == [143] and "serve another hub" in run.said(), run.story()
    result = run.to_end("--resume")
    assert result.returncode and "serve another hub" in result.stderr, result.stderr
    assert kubectl.objects("taken") == before


class HubWithPod(Lost):
    """An own loop whose hub is killed while its pod holds before step 4."""

    def __init__(self, folder, kubectl, space, monkeypatch):
        for name, value in {**kubectl.env, "VIADUCT_SPARE": "off"}.items():
            monkeypatch.setenv(name, value)
        kubectl.create(pod_rig.namespace(space))
        self.script = Path(shutil.copy(harness.ROOT / "tests/loop/hub_job.py", folder))
        super().__init__(folder, holds=(4, 8), names=["cloud"])
        spec = json.loads(self.spec.read_text())
        spec["worker"].update(program=str(self.script), env={"HF_TOKEN": "abcdefghijklmnop"})
        spec["sites"][1].update(via="kubernetes", kubernetes={
            "image": "train:1", "volume": "data", "namespace": space, "mount": str(folder / "v")})
        self.spec.write_text(json.dumps(spec))
        (folder / "v").mkdir()
        run = self.run()
        self.objects = kubectl.objects(space)
        self.pod = pod_rig.start_pod(self.objects, 0, folder)
        self.at(4, "cloud")
        kill_all(self.dir)
        run.wait()

    def printed_kubectl(self, verb):
        return re.findall(f"kubectl (.* {verb} .*)", self.output.read_text())[-1].split()


@pytest.mark.usefixtures("forked")
def test_an_old_hub_leaves_pods_that_have_changed_over(workspace, kubectl, monkeypatch):
    job = HubWithPod(workspace, kubectl, "changed", monkeypatch)
    old_dir, (site,) = job.dir, workspace.glob("v/viaduct/*")
    hub = job.take_over(site)
    job.wait_for(lambda: job.follows(site))
    job.release(4)
    job.at(8, "cloud")

    new_dir, job.dir = job.dir, old_dir
    old = job.resume()
    assert harness.viaduct("stop", old_dir).returncode == 0
    job.ends(old)
    assert kubectl.objects("changed") == job.objects
    stored = (old_dir / "spec.yaml").read_text()
    changed = harness.run(job.spec, old_dir, "--resume", "worker.env.HF_TOKEN=ponmlkjihgfedcba")
    assert changed.returncode == 6 and "worker.env" in changed.stderr, changed.stderr
    assert (old_dir / "spec.yaml").read_text() == stored
    job.script.write_text(job.script.read_text() + "\n")
    edited = harness.run(job.spec, old_dir, "--resume")
    assert edited.returncode == 6 and "earlier spec or script" in edited.stderr, edited.stderr
    assert kubectl.objects("changed") == job.objects
    kubectl(*job.printed_kubectl("label"))
    assert "has the label" in harness.run(job.spec, old_dir, "--resume").stderr

    job.dir = new_dir
    job.release(8)
    job.ends(hub)
    job.ends(job.pod)
    job.check_result()
    kubectl(*job.printed_kubectl("delete"))
    assert not kubectl.objects("changed")


@pytest.mark.usefixtures("forked")
def test_a_service_keeps_its_pods_over_a_reboot(workspace, kubectl, monkeypatch):
    kubectl("create", "--dry-run=server", "--validate=strict", "-f", service_rig.OBJECTS)
    job = HubWithPod(workspace, kubectl, "service", monkeypatch)
    words = service_rig.Kubernetes().words(job.spec, job.dir)
    run = job.start(*words)
    job.release(4)
    job.at(8, "cloud")
    run.terminate()
    job.ends(run, code=143)
    assert kubectl.objects("service") == job.objects
    job.release(8)
    job.ends(job.start(*words))
    job.ends(job.pod)
    job.check_result()
    assert not kubectl.objects("service")


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_hub_that_was_killed_goes_on_with_its_pods(workspace, kubectl, monkeypatch):
    job = HubWithPod(workspace, kubectl, "same", monkeypatch)
    change = "checkpoint.keep=7"
    assert harness.run(job.spec, job.dir, "--resume", change).returncode == 6
    run = job.resume()      # from here on, as the refusal advises
    assert kubectl.objects("same") == job.objects
    job.release(4)
    job.at(8, "cloud")
    assert harness.viaduct("stop", job.dir).returncode == 0
    job.ends(run)
    job.ends(job.pod)
    assert harness.report(job.dir)["steps"] >= 7
    job.release(8)
    run = job.run("--resume", change)
    job.ends(pod_rig.start_pod(kubectl.objects("same"), 0, workspace))
    job.ends(run)
    job.check_result()
    assert not kubectl.objects("same")


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_hub_that_was_killed_replaces_a_failed_job(workspace, kubectl, monkeypatch):
    job = HubWithPod(workspace, kubectl, "failed", monkeypatch)
    kill_all(next(workspace.glob("v/viaduct/*")))
    job.pod.wait()
    before = job.objects["Job"]["metadata"]
    kubectl("patch", "job", before["name"], "-n", "failed", "--subresource=status", "--type=merge",
            "-p", json.dumps({"status": {"startTime": before["creationTimestamp"], "conditions": [
                {"type": kind, "status": "True"} for kind in ("FailureTarget", "Failed")]}}))
    run = job.resume()
    assert kubectl.objects("failed")["Job"]["metadata"]["uid"] != before["uid"]
    harness.viaduct("stop", job.dir)
    job.ends(run)
    assert not kubectl.objects("failed")


def test_a_run_does_not_start_without_its_job(workspace, kubectl):
    kubectl.create(pod_rig.namespace("refusing"))
    (workspace / "wrong.yaml").write_text("spec: {template: {spec: {restartPolicy: Always}}}\n")
    run = Run(workspace, kubectl, "refusing")
    result = run.to_end(PATH=str(workspace))
    assert result.returncode == 4 and "no `kubectl`" in result.stderr and not run.dir.exists()
    for change, cause in (("context=guest", "forbidden"), ("context=down", "127.0.0.1"),
                          ("namespace=none", 'namespaces "none" not found'),
                          (f"patch={workspace}/wrong.yaml", "restartPolicy")):
        result = run.to_end(f"sites.1.kubernetes.{change}")
        said = result.stderr.partition("site 'cloud' was not submitted")[2]
        assert result.returncode == 1 and cause in said, result.stderr
    assert not kubectl.objects("refusing") and not harness.step_of(run.dir)
    assert not harness.complete(run.dir, run.to_end("train.steps=2"))


def test_a_run_under_mpirun_is_refused(workspace, program):
    run = Run(workspace, None, "any")
    result = subprocess.run(
        ["mpirun", "-n", "1", program, "run", run.spec, "--dir", run.dir], check=False, text=True,
        capture_output=True, timeout=PATIENCE_S, env=harness.environment(
            OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1",
            OMPI_MCA_btl_tcp_if_include="lo", OMPI_MCA_oob_tcp_if_include="lo"))
    assert result.returncode == 2 and "submits no Job" in result.stderr, result.stderr
    assert not run.dir.exists()


@pytest.mark.parametrize(("change", "cause"), [
    ("sites.1.kubernetes=null", "need an image and a volume"),
    ("sites.1.kubernetes.volume=null", "volume"),
    ("sites.1.via=join", "for sites with `via: kubernetes`"),
    ("sites.1.kubernetes.memory=64m", "like 64Gi"),
    ("sites.1.kubernetes.mount=data", "absolute path"),
    ('sites.1.kubernetes.image=a"b', "expected an image"),
    ("sites.1.kubernetes.overrides=[train.batch=1]", "can differ in the pods"),
    ("sites.1.kubernetes.overrides=[worker.env.HF_TOKEN=abcdefghijkl]", "may be a secret"),
    ("sites.1.partition=gpu", "has neither"),
    ("sites.1.ranks=1", "at least as many ranks")])
def test_validate_names_the_mistake(workspace, program, change, cause):
    result = harness.viaduct("validate", Run(workspace, None, "any").spec, change)
    assert result.returncode == 2 and cause in result.stderr, result.stderr
