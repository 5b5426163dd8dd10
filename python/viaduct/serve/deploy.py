"""`viaduct models deploy`: writes the files for Kubernetes, Prometheus and Grafana."""
from __future__ import annotations

import shlex
import sys
from pathlib import Path

from ..console import say
from . import choice, kubernetes, monitoring, servers
from .errors import CONFLICT, NOT_FOUND, USAGE, ServeError
from .labels import labels_of
from .settings import Settings
from .versions import Version, model_files, verify, without_hidden_samples

HEADER = "# Written by `viaduct models deploy`. Keep your changes in an overlay of your own.\n"


def _is_ours(path: Path) -> bool:
    return path.read_bytes().startswith(HEADER.encode())


def write(version: Version, settings: Settings, out: Path) -> None:
    if lacks := choice.lacking(["yaml"]):
        raise ServeError(lacks[0], NOT_FOUND)
    if version.opener and not (settings.key_secret and settings.age_image):
        raise ServeError(f"version {version.number} is encrypted; add serve.key_secret=NAME, the "
                         "Secret with its key, and serve.age_image=IMAGE, an image with a shell "
                         "and `age`", USAGE)
    servers.check_image(version, settings)
    verify(without_hidden_samples(version))
    encrypted = model_files(version) if version.opener else []
    texts = {**kubernetes.files(version, settings, labels_of(version, settings), encrypted),
             **monitoring.files(version, settings)}
    files = {out / name: text if name.endswith(".json") else HEADER + text
             for name, text in texts.items()}
    for path in files:
        if path.suffix != ".json" and path.exists() and not _is_ours(path):
            raise ServeError(f"{path} exists, and this command did not write it; choose another "
                             "--out", CONFLICT)
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        new = path.with_name(f".{path.name}.new")
        new.write_text(text, encoding="utf-8")
        new.replace(path)
    # The overlay of a cluster that the spec no longer has would mix two versions.
    for path in [*out.glob("base/*.yaml"), *out.glob("overlays/*/*.yaml")]:
        if path not in files and _is_ours(path):
            path.unlink()
    say(f"{version.model} version {version.number} is in {out}; apply it with:", sys.stdout)
    for cluster in settings.by_cluster():
        say(f"kubectl apply -k {shlex.quote(str(out / 'overlays' / cluster))}", sys.stdout)
