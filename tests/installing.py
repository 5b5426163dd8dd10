"""What the tests of installing share: commands as a user gives them, and a tiny PyTorch job."""
import os
import shutil
import subprocess
from pathlib import Path

import harness

ROOT = harness.ROOT
NOT_A_USERS = ("MAKE", "MFLAGS", "MODE", "VIADUCT_", "PYTHONPATH", "PYTEST_")


def call(*words, cwd=ROOT, check=True, timeout=3000, **variables):
    """Runs a command outside of the make that runs the tests. Its stdout has both streams."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(NOT_A_USERS)}
    pins = env.get("PIP_CONSTRAINT", "tests/constraints.txt")
    env["PIP_CONSTRAINT"] = pins and (ROOT / pins).as_uri()     # pip splits a path at spaces
    env.update({name: str(value) for name, value in variables.items()})
    result = subprocess.run([str(word) for word in words], cwd=cwd, env=env, timeout=timeout,
                            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                            stderr=subprocess.STDOUT, text=True, errors="replace", check=False)
    result.stderr = result.stdout
    assert not check or result.returncode == 0, f"{words}:\n{result.stdout[-6000:]}"
    return result


def apt_install(*packages):
    state = call("dpkg-query", "-W", "-f=${db:Status-Status}\n", *packages, check=False)
    if state.stdout.split() != ["installed"] * len(packages):
        call("apt-get", "update", "-qq", check=False)
        call("apt-get", "install", "-y", "-qq", "--no-install-recommends", *packages,
             "-o", "DPkg::Lock::Timeout=600", DEBIAN_FRONTEND="noninteractive")


def copy_sources(folder):
    call("packaging/copy_sources.sh", folder)
    return folder


def copy_job(folder):
    """The spec of the tiny job."""
    return Path(shutil.copytree(ROOT / "tests/packaging/job", folder / "job")) / "spec.yaml"


def ranks_output(run_dir, result):
    """What each rank of the tiny job printed. Fails unless both have trained it right."""
    wrong = harness.complete(run_dir, result)
    assert not wrong, wrong
    printed = [(run_dir / f"log/worker-{site}-0.out").read_text() for site in ("onprem", "cloud")]
    assert all("found the plane" in text for text in printed), printed
    return printed
