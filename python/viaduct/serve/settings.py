"""The section `serve` of a spec. jobs/keys.c has checked the values.

These settings are not in the registry's own manifests, because replicas change more often than
versions, and belong in the user's repository.
"""
from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from .errors import CONFLICT, ServeError

MIB = 1 << 20
DEFAULT_MAX_REPLICAS = 8


@dataclass(frozen=True)
class Settings:
    cpus: int = 1
    gpus: int = 0
    memory_mib: int | None = None
    instances: int | None = None
    context: int | None = None
    cache_mib: int = 0
    labels: str | None = None
    limits: Mapping[str, float] = field(default_factory=dict)
    image: str | None = None
    claim: str = "models"
    key_secret: str | None = None
    age_image: str | None = None
    scaling: str = "auto"
    replicas: int = 2
    max_replicas: int | None = None
    clients: Sequence[str] = ()
    clusters: Sequence[Mapping[str, Any]] = ()

    def changed(self, changes: Mapping[str, Any]) -> Settings:
        unknown = sorted(set(changes) - {known.name for known in fields(self)})
        if unknown:
            raise ServeError(f"this version of Viaduct does not know serve.{unknown[0]}; install a "
                             "newer one", CONFLICT)
        return replace(self, **changes)

    def by_cluster(self) -> dict[str, Settings]:
        return {cluster["name"]: self.changed({k: v for k, v in cluster.items() if k != "name"})
                for cluster in self.clusters} or {"default": self}

    @property
    def most_replicas(self) -> int:
        return self.max_replicas or max(DEFAULT_MAX_REPLICAS, self.replicas)

    def memory_for(self, model_bytes: int) -> int:
        """In MiB. Loading needs the file and the weights at once."""
        return self.memory_mib or 2 * model_bytes // MIB + 1024 + self.cache_mib
