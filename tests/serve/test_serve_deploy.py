"""The files of `viaduct models deploy` against a real kube-apiserver and Prometheus's promtool.

No pod runs: the API server validates and stores the objects.
"""
import json
import os
import secrets
import shlex
import subprocess
from pathlib import Path

import harness
import manifests
import pytest
import yaml
from serve_rig import Models, exported, train

from viaduct.serve import monitoring, servers

CLUSTERS = [{"name": "onprem", "scaling": "fixed", "replicas": 3},
            {"name": "cloud", "scaling": "demand", "gpus": 1, "max_replicas": 20},
            {"name": "edge", "cpus": 1, "gpus": 2, "memory_mib": 512}]
SERVE = {"cpus": 4, "cache_mib": 64, "clusters": CLUSTERS}
ON_CPUS = {**SERVE, "image": "example.org/vllm-cpu:1"}
# KServe's own definition is not installed here. The types of its SDK check the content instead.
KSERVE = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
          "metadata": {"name": "inferenceservices.serving.kserve.io"},
          "spec": {"group": "serving.kserve.io", "scope": "Namespaced",
                   "names": {"plural": "inferenceservices", "kind": "InferenceService"},
                   "versions": [{"name": "v1beta1", "served": True, "storage": True, "schema": {
                       "openAPIV3Schema": {"type": "object",
                                           "x-kubernetes-preserve-unknown-fields": True}}}]}}


@pytest.fixture(scope="module")
def top(program):
    """A registry with a model of each server."""
    subprocess.run(["bash", "tests/oracle/venv.sh", "tools"], cwd=harness.ROOT, check=True)
    with harness.workspace() as folder:
        top = Path(folder)
        (top / "names.txt").write_text("".join(f'{i} "größe" \n' for i in range(10)))
        runs = {"onnx": train(top / "onnx", serve={**SERVE, "labels": str(top / "names.txt")}),
                "gguf": exported(top / "gguf", "gguf", {"model.gguf": b"GGUF"}, serve=SERVE),
                "7b": exported(top / "7b", "huggingface", {"config.json": b"{}"}, serve=ON_CPUS)}
        for name, run in runs.items():
            models = Models(top / "models", name)
            models("promote", name, models.register(run))
            models("deploy", name, "--out", top / "out" / name)
        yield top


@pytest.fixture(scope="module")
def kubectl(top, tools):
    tools("kubernetes")
    token, (client, peer, api) = secrets.token_hex(16), harness.free_ports(3)
    (top / "tokens.csv").write_text(f"{token},test,test,system:masters\n")
    subprocess.run(["openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out",
                    top / "key"], check=True)
    etcd, peers = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
    commands = [
        ["etcd", "--data-dir=etcd", f"--listen-client-urls={etcd}",
         f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peers}",
         f"--initial-advertise-peer-urls={peers}", f"--initial-cluster=default={peers}"],
        ["kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1",
         "--advertise-address=127.0.0.1", f"--secure-port={api}", "--cert-dir=certs",
         "--endpoint-reconciler-type=none", "--token-auth-file=tokens.csv",
         "--service-account-key-file=key", "--service-account-signing-key-file=key",
         "--service-account-issuer=https://127.0.0.1", "--service-cluster-ip-range=10.0.0.0/24",
         "--watch-cache=false"]]
    with (top / "cluster.log").open("w") as log:
        processes = [subprocess.Popen(words, cwd=top, stdout=log, stderr=log) for words in commands]

    def call(*words, text=None, code=0):
        result = subprocess.run(
            ["kubectl", f"--server=https://127.0.0.1:{api}", f"--token={token}",
             f"--certificate-authority={top}/certs/apiserver.crt", "--kubeconfig=/dev/null",
             f"--cache-dir={top}/cache", *map(str, words)], input=text, capture_output=True,
            text=True)
        assert code is None or result.returncode == code, result.stderr
        return result
    try:
        harness.wait_for(lambda: call("get", "--raw=/readyz", code=None).returncode == 0,
                         300, every=1, story=lambda: (top / "cluster.log").read_text()[-2000:])
        namespaces = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {
            "name": name, "labels": {"pod-security.kubernetes.io/warn": "restricted"}}}
            for name in ("onprem", "cloud", "edge", "plain")]
        call("apply", "-f", "-", text=yaml.safe_dump_all([KSERVE, *namespaces]))
        call("wait", "--for=condition=Established", f"crd/{KSERVE['metadata']['name']}")
        yield call
    finally:
        for process in processes:
            process.kill()
            process.wait()


def apply(kubectl, namespace, folder):
    """The stored objects by kind."""
    told = json.loads(kubectl("apply", "-n", namespace, "--validate=strict", "--warnings-as-errors",
                              "-k", folder, "-o", "json").stdout)
    return {item["kind"]: item for item in told["items"]}


@pytest.mark.parametrize("model", ["onnx", "gguf", "7b"])
def test_each_cluster_gets_what_the_spec_says(top, kubectl, model):
    onprem, cloud, edge = (apply(kubectl, c["name"], top / "out" / model / "overlays" / c["name"])
                           for c in CLUSTERS)
    assert onprem["Deployment"]["spec"]["replicas"] == 3 and "HorizontalPodAutoscaler" not in onprem
    assert edge["HorizontalPodAutoscaler"]["spec"]["maxReplicas"] == 8
    assert not {"Deployment", "Service"} & cloud.keys()
    predictor = cloud["InferenceService"]["spec"]["predictor"]
    assert (predictor["minReplicas"], predictor["maxReplicas"]) == (0, 20)
    resources = top / "out" / model / "overlays/cloud/resources.yaml"
    assert not manifests.check_typed(manifests.kserve_types(), "V1beta1InferenceService",
                                     list(yaml.safe_load_all(resources.read_text()))[-1])
    for objects, cpus, gpus in (onprem, "4", None), (cloud, "4", "1"), (edge, "1", "2"):
        template = (objects["Deployment"]["spec"]["template"] if objects is not cloud else
                    {"spec": predictor, "metadata": cloud["InferenceService"]["metadata"]})
        (server,) = template["spec"]["containers"]
        assert server["resources"]["requests"]["cpu"] == cpus
        assert server["resources"]["limits"].get("nvidia.com/gpu") == gpus
        assert any("cach" in word and "no-" not in word for word in server["args"])
        assert (top / "models" / server["volumeMounts"][0]["subPath"]).is_dir()
        policy = objects["NetworkPolicy"]["spec"]
        labels = template["metadata"]["labels"]
        assert policy["podSelector"]["matchLabels"].items() <= labels.items()
        assert ("knative-serving" in json.dumps(policy["ingress"])) == (objects is cloud)
        if model == "onnx":
            config = objects["ConfigMap"]
            volume = template["spec"]["volumes"][-1]
            assert volume["configMap"]["name"] == config["metadata"]["name"]
            assert ("KIND_GPU" in config["data"]["config.pbtxt"]) == bool(gpus)
            assert config["data"]["labels.txt"] == "".join(f'{i} "größe"\n' for i in range(10))


def test_clients_are_refused_where_they_would_restrict_nothing(program, workspace):
    models, out = Models(workspace / "models", "chat"), workspace / "out"
    run = exported(workspace / "run", "gguf", {"model.gguf": b"GGUF"},
                   serve={**SERVE, "clients": ["shop"]})
    words = "deploy", "chat", models.register(run), "--out", out
    assert "serve.clients cannot restrict" in models(*words, code=2).stderr
    assert not out.exists()
    models(*words, "serve.clusters.1.scaling=auto")
    assert "shop" in (out / "base/networkpolicy.yaml").read_text()


def test_the_image_of_vllm_needs_a_gpu_in_each_cluster(program, workspace):
    models = Models(workspace / "models", "chat")
    for i, (serve, said) in enumerate([({}, "serve.gpus is 0"), (SERVE, "cluster onprem has")]):
        run = exported(workspace / str(i), "huggingface", {"config.json": b"%d" % i}, serve=serve)
        out = run / "out"
        words = "deploy", "chat", models.register(run), "--out", out
        assert said in models(*words, code=2).stderr and not out.exists()
        models(*words, "serve.gpus=1")
        assert servers.VLLM.gpu_image in (out / "base/deployment.yaml").read_text()


def test_the_manual_takes_a_new_version_to_the_pods_and_back(top, kubectl, workspace, root):
    models, out = Models(workspace / "models", "chat"), workspace / "deploy"
    for i in 1, 2:
        models.register(exported(workspace / str(i), "gguf", {"model.gguf": b"GGUF%d" % i},
                                 serve=SERVE))
    (patch,) = (shlex.split(line)[1:] for line in (root / "docs/manual/serving.md").open()
                if line.startswith("    kubectl patch"))

    def deployed():
        """The folder that each cluster mounts, and the share of KServe's canary."""
        models("deploy", "chat", "--out", out)
        onprem, cloud = (apply(kubectl, name, out / "overlays" / name)
                         for name in ("onprem", "cloud"))
        assert onprem["Deployment"]["metadata"]["name"] == "chat"
        predictor = cloud["InferenceService"]["spec"]["predictor"]
        (folder,) = {pod["containers"][0]["volumeMounts"][0]["subPath"]
                     for pod in (onprem["Deployment"]["spec"]["template"]["spec"], predictor)}
        assert not manifests.check_typed(manifests.kserve_types(), "V1beta1PredictorSpec",
                                         predictor)
        return folder, predictor.get("canaryTrafficPercent")

    models("promote", "chat", 1)
    assert deployed() == ("store/chat/1", None)
    assert "does not control pods" in models("rollout", "chat", 2, code=4).stderr
    models("promote", "chat", 2)
    kubectl("-n", "cloud", *patch)
    assert deployed() == ("store/chat/2", 10)
    models("rollback", "chat")
    kubectl("-n", "cloud", *patch[:-1], patch[-1].replace("10", "null"))
    assert deployed() == ("store/chat/1", None)


def test_an_encrypted_version_is_plain_only_in_the_memory_of_its_pod(kubectl, workspace,
                                                                     monkeypatch):
    models, out, keys = Models(workspace / "models", "sealed"), workspace / "out", workspace / "k"
    keys.mkdir()
    for name in "other", "right":
        subprocess.run(["age-keygen", "-o", keys / name], check=True, capture_output=True)
    monkeypatch.setenv("VIADUCT_KEY", str(keys / "right"))
    files = {"config.json": b"{}", "model.safetensors": secrets.token_bytes(200_000), "empty": b""}
    run = exported(workspace / "run", "huggingface", files, serve=ON_CPUS)
    for path in [*run.glob("export/huggingface/*"), *run.glob("export/evaluation/*")]:
        subprocess.run(["age", "-e", "-i", keys / "right", "-o", f"{path}.age", path], check=True)
        path.unlink()
    words = "deploy", "sealed", models.register(run), "--out", out, "serve.key_secret=keys"
    monkeypatch.delenv("VIADUCT_KEY")
    assert "serve.age_image" in models(*words, code=2).stderr and not out.exists()
    models(*words, "serve.age_image=example.org/age:1")
    onprem, cloud, edge = (apply(kubectl, c["name"], out / "overlays" / c["name"])
                           for c in CLUSTERS)
    predictor = cloud["InferenceService"]["spec"]["predictor"]
    assert not manifests.check_typed(manifests.kserve_types(), "V1beta1PredictorSpec", predictor)

    def decrypt(init, plain):
        """The container's command as a local process, with folders for its volumes."""
        folders = {"registry": models.root, "keys": keys, "plain": plain}
        mounts = {m["mountPath"]: folders[m["name"]] / m.get("subPath", "")
                  for m in init["volumeMounts"]}
        env = {"PATH": os.environ["PATH"], **{e["name"]: mounts[e["value"]] for e in init["env"]}}
        return subprocess.run([*init["command"], *init["args"]], env=env).returncode

    pods = predictor, *(each["Deployment"]["spec"]["template"]["spec"] for each in (onprem, edge))
    for i, pod in enumerate(pods):
        (init,), (server,) = pod["initContainers"], pod["containers"]
        volumes = {volume["name"]: volume for volume in pod["volumes"]}
        mounted = {mount["mountPath"]: mount["name"] for mount in server["volumeMounts"]}
        assert mounted[server["args"][1]] == "plain" and "keys" not in mounted.values()
        assert volumes["plain"]["emptyDir"] == {"medium": "Memory"}
        assert volumes["keys"]["secret"]["secretName"] == "keys"
        assert decrypt(init, workspace / str(i)) == 0
        assert {path.name: path.read_bytes() for path in (workspace / str(i)).iterdir()} == files
    (keys / "right").unlink()
    assert decrypt(init, workspace / "wrong") != 0


def test_the_registry_has_a_base_too_and_a_mistake_is_refused(top, kubectl):
    folder = top / "models/serving/onnx"
    assert len(apply(kubectl, "plain", folder)) == 4
    assert "runtimeVersion: 25.01-py3" in (folder / "inferenceservice.yaml").read_text()
    assert "optimization" not in (top / "models/triton/onnx/config.pbtxt").read_text()
    text = (top / "out/onnx/base/deployment.yaml").read_text()
    for old, new, said in (("maxSurge", "maxSurges", "unknown field"),
                           ("runAsNonRoot: true", "runAsNonRoot: false", "restricted")):
        assert said in kubectl("apply", "-n", "edge", "--dry-run=server", "--validate=strict",
                               "--warnings-as-errors", "-f", "-", text=text.replace(old, new),
                               code=1).stderr


def test_settings_come_from_version_spec_or_command_line(top, workspace):
    models, out = Models(top / "models"), workspace / "out"
    models("deploy", "gguf", "--out", out, "serve.clusters.0.replicas=5")
    assert "value: 5" in (out / "overlays/onprem/kustomization.yaml").read_text()
    (workspace / "job.yaml").write_text("{viaduct: v1, name: x, worker: {program: t.py}}")
    models("deploy", "gguf", 1, "--out", out, "--spec", workspace / "job.yaml")
    assert {path.parent.name for path in out.glob("overlays/*/*")} == {"default"}
    (workspace / "names").write_text("cat\ndog\n")
    for words, said in ((["serve.replicas=9", "serve.max_replicas=3"], "less than replicas"),
                        (["serve.clusters.1.name=onprem"], "two clusters"),
                        ([f"serve.labels={workspace}/names"], "has 10 classes"),
                        (["train.steps=1"], "only keys below")):
        assert said in models("deploy", "onnx", "--out", out, *words, code=2).stderr
    (out / "base/service.yaml").write_text("mine")
    assert "did not write it" in models("deploy", "gguf", "--out", out, code=6).stderr


def test_grafana_takes_the_dashboard(top):
    from grafana_foundation_sdk.cog import plugins
    from grafana_foundation_sdk.models.dashboard import Dashboard
    plugins.register_default_plugins()
    told = json.loads((top / "out/gguf/monitoring/dashboard.json").read_text())
    assert [[target.expr for target in panel.targets] for panel in Dashboard.from_json(told).panels
            ] == [[target["expr"] for target in panel["targets"]] for panel in told["panels"]]


def test_each_alert_fires_alone_and_none_in_good_times(top):
    """test_serve_triton.py shows that real servers have these series."""
    proxy = 'job="viaduct-onnx",router="onnx-clients@file"'
    bucket = "traefik_router_request_duration_seconds_bucket"
    good = {f'traefik_router_requests_total{{{proxy},code="200"}}': "0+600x160",
            f'traefik_router_requests_total{{{proxy},code="502"}}': "0+1x160",
            f'{bucket}{{{proxy},le="0.5"}}': "0+600x160",
            f'{bucket}{{{proxy},le="4"}}': "0+600x160",
            f'{bucket}{{{proxy},le="+Inf"}}': "0+600x160", 'up{job="viaduct-onnx"}': "1x160",
            'viaduct_served_replay_passed{model="onnx"}': "1x160",
            'viaduct_served_version{model="onnx"}': "1x160",
            'viaduct_served_champion{model="onnx"}': "1x160"}
    names = list(good)
    cases = {"Errors": {names[1]: "0+60x160"}, "Slow": {names[2]: "0+300x160"},
             "ThroughputLow": {names[0]: "0+600x120 72030+30x40", names[1]: "0x160"},
             "Down": {names[5]: "0x160"}, "ReplayFailing": {names[6]: "0x160"},
             "Behind": {names[8]: "2x160"}, "": {}}
    folder = top / "out/onnx/monitoring"
    rules = yaml.safe_load((folder / "rules.yml").read_text())["groups"][0]["rules"]
    assert {rule.get("alert", "").removeprefix("ViaductModel") for rule in rules} == cases.keys()
    tests = [{"interval": "30s",
              "input_series": [{"series": s, "values": v} for s, v in {**good, **changes}.items()],
              "promql_expr_test": [{
                  "expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "75m",
                  "exp_samples": [{"labels": f'{{alertname="ViaductModel{name}"}}', "value": 1}]
                  if name else []}, {
                  "expr": f"count({monitoring.REQUESTS})", "eval_time": "75m",
                  "exp_samples": [{"labels": "{}", "value": 1}]}]}
             for name, changes in cases.items()]
    (folder / "cases.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", "cases.yml"], cwd=folder, check=True)
