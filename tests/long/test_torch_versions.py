"""The main tests of `parallel: torchrun` on the versions of PyTorch that users have.

Installs about 6 GB per version into build/.
"""
import sys

import old_packages
import pytest
from installing import call

from viaduct.versions import TORCH, older

TESTS = ["test_collectives.py", "test_groups.py::test_calls", "test_groups.py::test_bypass",
         "test_groups.py::test_a_mesh_after_device_id", "test_gradients.py::test_codec",
         "test_gradients.py::test_local_steps", "test_folder_runs.py"]
WITH_FSDP2 = ["test_gradients.py::test_fsdp"]


@pytest.mark.parametrize("version", [TORCH, "2.8", "2.12", "newest"])
def test_an_unchanged_program(program, version):
    python = (sys.executable if version == "newest"
              else old_packages.with_torch(version) / "bin/python")
    tests = TESTS if older(version, "2.6") else TESTS + WITH_FSDP2
    printed = call(python, "-m", "pytest", "-q",
                   *(f"tests/torchrun/{each}" for each in tests)).stdout
    assert " passed" in printed and " skipped" not in printed
