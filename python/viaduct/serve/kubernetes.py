"""A kustomize base for one version, and one overlay per cluster. No I/O."""
from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from . import servers
from .errors import USAGE, ServeError
from .settings import MIB, Settings
from .versions import Version
from .yaml_text import dump

Object = dict[str, Any]

NAME_MAX = 63
KSERVE_NAME_MAX = 27        # KServe adds -predictor-NAMESPACE
HTTP, GRPC, METRICS = 8000, 8001, 8002
USER = 1000
KNATIVE_NAMESPACES = ("knative-serving", "kourier-system", "istio-system")
KUSTOMIZATION = {"apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization"}
# The arguments are the stored files. The keys go through a pipe, each with a line end.
DECRYPT = ('for name; do out="$PLAIN/${name%.age}"; mkdir -p "${out%/*}"; '
           'for key in "$KEYS"/*; do cat "$key"; echo; done | '
           'age -d -i - "$STORED/$name" > "$out"; done')


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def object_name(model: str, most: int = NAME_MAX) -> str:
    """As export/serving.c names its objects."""
    name = (model if model[0].isalpha() else f"model-{model}").rstrip("-")
    return name if len(name) <= most else f"{name[:most - 9]}-{_hash(name)}"


@dataclass(frozen=True)
class Workload:
    """labels: the text of the class names, or None. encrypted: the files to decrypt."""

    version: Version
    settings: Settings
    labels: str | None
    encrypted: Sequence[str] = ()

    @property
    def name(self) -> str:
        return object_name(self.version.model)

    @property
    def selector(self) -> Object:
        return {"app.kubernetes.io/name": self.name}

    @property
    def is_triton(self) -> bool:
        return servers.server_of(self.version) is servers.TRITON

    def head(self, api: str, kind: str, name: str | None = None) -> Object:
        labels = {**self.selector, "app.kubernetes.io/managed-by": "viaduct"}
        return {"apiVersion": api, "kind": kind,
                "metadata": {"name": name or self.name, "labels": labels}}

    def config_maps(self) -> list[Object]:
        """The name changes with the content, so that a change replaces the pods."""
        if not self.is_triton:
            return []
        data = {"config.pbtxt": servers.triton_config(self.version, self.settings,
                                                      bool(self.labels))}
        if self.labels:
            data["labels.txt"] = self.labels
        name = f"{self.name}-{_hash(json.dumps(data))}"
        return [{**self.head("v1", "ConfigMap", name), "immutable": True, "data": data}]

    def _storage(self) -> tuple[list[Object], list[Object]]:
        model, number = self.version.model, self.version.number
        volumes: list[Object] = [
            {"name": "registry",
             "persistentVolumeClaim": {"claimName": self.settings.claim, "readOnly": True}},
            {"name": "tmp", "emptyDir": {}},
            {"name": "shm", "emptyDir": {"medium": "Memory"}}]
        mounts: list[Object] = [
            {"name": "registry", "mountPath": f"/models/{model}/{number}",
             "subPath": f"store/{model}/{number}", "readOnly": True},
            {"name": "tmp", "mountPath": "/tmp"}, {"name": "shm", "mountPath": "/dev/shm"}]
        for config in self.config_maps():
            volumes.append({"name": "config", "configMap": {"name": config["metadata"]["name"]}})
            mounts += [{"name": "config", "mountPath": f"/models/{model}/{file}", "subPath": file,
                        "readOnly": True} for file in config["data"]]
        return volumes, mounts

    def _resources(self) -> Object:
        plain_mib = self.version.bytes // MIB + 1 if self.encrypted else 0
        memory = f"{self.settings.memory_for(self.version.bytes) + plain_mib}Mi"
        limits: Object = {"memory": memory}
        if self.settings.gpus:
            limits["nvidia.com/gpu"] = str(self.settings.gpus)
        return {"requests": {"cpu": str(self.settings.cpus), "memory": memory}, "limits": limits}

    def _add_decryption(self, pod: Object) -> None:
        """The server gets the plain files in memory, and neither the key nor the registry."""
        server, = pod["containers"]
        stored = server["volumeMounts"][0]
        server["volumeMounts"][0] = {"name": "plain", "mountPath": stored["mountPath"],
                                     "readOnly": True}
        pod["volumes"] += [{"name": "plain", "emptyDir": {"medium": "Memory"}},
                           {"name": "keys", "secret": {"secretName": self.settings.key_secret}}]
        requests = self._resources()["requests"]
        pod["initContainers"] = [{
            "name": "decrypt", "image": self.settings.age_image,
            "command": ["sh", "-ec", DECRYPT, "decrypt"],
            "args": [name.replace("$", "$$") for name in self.encrypted],   # Kubernetes expands $
            "env": [{"name": name.upper(), "value": f"/{name}"}
                    for name in ("stored", "keys", "plain")],
            "resources": {"requests": requests, "limits": {"memory": requests["memory"]}},
            "securityContext": server["securityContext"],
            "volumeMounts": [{**stored, "mountPath": "/stored"},
                             {"name": "keys", "mountPath": "/keys", "readOnly": True},
                             {"name": "plain", "mountPath": "/plain"}]}]

    def pod(self) -> Object:
        version, settings, server = self.version, self.settings, servers.server_of(self.version)
        folder = "/models" if self.is_triton else f"/models/{version.model}/{version.number}"
        ports = {"http": HTTP, **({"grpc": GRPC, "metrics": METRICS} if self.is_triton else {})}
        ready = {"httpGet": {"path": servers.ready_path(version), "port": HTTP},
                 "periodSeconds": 2, "timeoutSeconds": 2}
        volumes, mounts = self._storage()
        environment = {**servers.ENVIRONMENT, "HOME": "/tmp", "USER": "viaduct"}
        container = {
            "name": "server",
            "image": settings.image or (server.gpu_image if settings.gpus else server.image),
            "command": [server.path_in_image],
            "args": servers.arguments(version, settings,
                                      servers.Place(folder, "0.0.0.0", HTTP, METRICS, GRPC)),
            "env": [{"name": name, "value": value} for name, value in environment.items()],
            "ports": [{"name": name, "containerPort": port} for name, port in ports.items()],
            "startupProbe": {**ready, "failureThreshold": 600},
            "readinessProbe": ready,
            "livenessProbe": {**ready, "periodSeconds": 20, "timeoutSeconds": 10},
            # The Service sends requests for a moment after a pod is told to end.
            "lifecycle": {"preStop": {"exec": {"command": ["sleep", "10"]}}},
            "resources": self._resources(),
            "securityContext": {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True,
                                "runAsNonRoot": True, "runAsUser": USER, "runAsGroup": USER,
                                "capabilities": {"drop": ["ALL"]},
                                "seccompProfile": {"type": "RuntimeDefault"}},
            "volumeMounts": mounts}
        pod = {"automountServiceAccountToken": False, "enableServiceLinks": False,
               "terminationGracePeriodSeconds": 120, "containers": [container], "volumes": volumes}
        if self.encrypted:
            self._add_decryption(pod)
        return pod

    def pod_metadata(self) -> Object:
        return {"labels": {**self.selector, "app.kubernetes.io/version": str(self.version.number)},
                "annotations": {"viaduct/model-sha256": self.version.sha256,
                                "prometheus.io/scrape": "true",
                                "prometheus.io/port": str(METRICS if self.is_triton else HTTP)}}

    def deployment(self) -> Object:
        """The overlays decide the number of replicas."""
        return {**self.head("apps/v1", "Deployment"), "spec": {
            "selector": {"matchLabels": self.selector},
            "strategy": {"type": "RollingUpdate",
                         "rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
            "template": {"metadata": self.pod_metadata(), "spec": self.pod()}}}

    def service(self) -> Object:
        ports = {"http": HTTP, **({"grpc": GRPC} if self.is_triton else {})}
        return {**self.head("v1", "Service"), "spec": {
            "selector": self.selector,
            "ports": [{"name": name, "port": port, "targetPort": name}
                      for name, port in ports.items()]}}

    def network_policy(self, knative: bool = False) -> Object:
        """A server needs no outgoing connection, but a service mesh beside it does."""
        namespaces = KNATIVE_NAMESPACES if knative else self.settings.clients
        sources = [{"podSelector": {}},
                   *({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}}
                     for name in namespaces)]
        return {**self.head("networking.k8s.io/v1", "NetworkPolicy"), "spec": {
            "podSelector": {"matchLabels": self.selector},
            "policyTypes": ["Ingress"] if knative else ["Ingress", "Egress"],
            "ingress": [{"from": sources}]}}

    def autoscaler(self) -> Object:
        target = {"type": "Utilization", "averageUtilization": 70}
        return {**self.head("autoscaling/v2", "HorizontalPodAutoscaler"), "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": self.name},
            "minReplicas": min(self.settings.replicas, self.settings.most_replicas),
            "maxReplicas": self.settings.most_replicas,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]}}

    def disruption_budget(self) -> Object:
        return {**self.head("policy/v1", "PodDisruptionBudget"),
                "spec": {"selector": {"matchLabels": self.selector}, "maxUnavailable": 1}}

    def inference_service(self) -> Object:
        pod, metadata = self.pod(), self.pod_metadata()
        # Knative allows one port, and drains a pod by itself.
        container = pod["containers"][0]
        container.update(name="kserve-container", ports=[{"containerPort": HTTP}])
        del container["lifecycle"], pod["terminationGracePeriodSeconds"]
        # KServe would fill in a limit of one core, which a larger request exceeds.
        container["resources"]["limits"]["cpu"] = str(self.settings.cpus)
        head = self.head("serving.kserve.io/v1beta1", "InferenceService",
                         object_name(self.version.model, KSERVE_NAME_MAX))
        head["metadata"]["labels"].update(metadata["labels"])
        head["metadata"]["labels"]["networking.kserve.io/visibility"] = "cluster-local"
        head["metadata"]["annotations"] = {**metadata["annotations"],
                                           "serving.kserve.io/deploymentMode": "Serverless"}
        return {**head, "spec": {"predictor": {
            "minReplicas": 0, "maxReplicas": self.settings.most_replicas, **pod}}}


def _patch(kind: str, operation: str, path: str, value: Any) -> Object:
    return {"target": {"kind": kind},
            "patch": dump([{"op": operation, "path": path, "value": value}])}


def _deletion(resource: Object) -> Object:
    return {"patch": dump({"apiVersion": resource["apiVersion"], "kind": resource["kind"],
                           "metadata": {"name": resource["metadata"]["name"]}, "$patch": "delete"})}


def _overlay(base: Workload, own: Workload) -> tuple[list[Object], list[Object]]:
    """Its resources and its patches."""
    resources: list[Object] = []
    patches: list[Object] = []
    if own.config_maps() != base.config_maps():
        resources += own.config_maps()
        patches += map(_deletion, base.config_maps())
    if own.settings.scaling == "demand":
        return [*resources, own.inference_service()], [
            *patches, _deletion(base.deployment()), _deletion(base.service()),
            _patch("NetworkPolicy", "replace", "/spec", own.network_policy(knative=True)["spec"])]
    if own.pod() != base.pod():
        patches.append(_patch("Deployment", "replace", "/spec/template/spec", own.pod()))
    if own.settings.scaling == "fixed":
        patches.append(_patch("Deployment", "add", "/spec/replicas", own.settings.replicas))
    else:
        resources.append(own.autoscaler())
    return [*resources, own.disruption_budget()], patches


def files(version: Version, settings: Settings, labels: str | None,
          encrypted: Sequence[str] = ()) -> dict[str, str]:
    base = Workload(version, settings, labels, encrypted)
    resources = {f"{resource['kind'].lower()}.yaml": dump(resource) for resource in (
        *base.config_maps(), base.deployment(), base.service(), base.network_policy())}
    texts = {f"base/{name}": text for name, text in resources.items()}
    texts["base/kustomization.yaml"] = dump({**KUSTOMIZATION, "resources": list(resources)})
    for cluster, own in settings.by_cluster().items():
        if own.clients and own.scaling == "demand":
            raise ServeError(
                "serve.clients cannot restrict a model with `scaling: demand`, because all "
                "namespaces can reach it through Knative; choose `auto` or `fixed`, or remove "
                "serve.clients", USAGE)
        added, patches = _overlay(base, Workload(version, own, labels, encrypted))
        texts[f"overlays/{cluster}/resources.yaml"] = dump(*added)
        texts[f"overlays/{cluster}/kustomization.yaml"] = dump({
            **KUSTOMIZATION, "resources": ["../../base", "resources.yaml"], "patches": patches})
    return texts
