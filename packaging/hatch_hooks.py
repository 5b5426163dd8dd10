"""What hatchling does for pyproject.toml: fills in the extras, and compiles with make."""
from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface


class Extras(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        versions = runpy.run_path(str(Path(self.root, "python/viaduct/versions.py")))
        metadata["optional-dependencies"] = {
            extra: [requirement.format_map(versions) for requirement in requirements]
            for extra, requirements in self.config["extras"].items()}


class Compile(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":       # the package then uses the program of the clone
            self._make("all")
            return
        self._make("wheel-files")
        platform = sysconfig.get_platform().replace("-", "_")
        build_data.update(pure_python=False, tag=f"py3-none-{platform}")
        build_data["force_include"]["build/wheel-files"] = "viaduct/bundle"
        licences = os.environ.get("VIADUCT_WHEEL_LICENCES")     # of what auditwheel will add
        if licences:
            info = f"{self.metadata.name.replace('-', '_')}-{self.metadata.version}.dist-info"
            build_data["force_include"][licences] = f"{info}/licenses"

    def _make(self, target: str) -> None:
        if not shutil.which("make"):
            sys.exit("viaduct: cannot build without make. As root, run `apt-get install make` "
                     "or `dnf install make`.")
        jobs = [] if "-j" in os.environ.get("MAKEFLAGS", "") else [
            f"-j{min(len(os.sched_getaffinity(0)), 16)}"]
        # An environment that pip runs in may bring other flags and headers, so other warnings.
        command = ["make", "--no-print-directory", *jobs, "MODE=release", "STRICT=no", target]
        if subprocess.run(command, cwd=self.root, check=False).returncode:
            sys.exit(f"viaduct: `make {target}` failed; the lines above say why.")
