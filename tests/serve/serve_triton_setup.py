"""Makes FOLDER/tritonserver: a real Triton whose ONNX backend is serve_stand_in.py.

usage: serve_triton_setup.py FOLDER
"""
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def install_triton(folder):
    subprocess.run(["bash", "tests/oracle/triton_install.sh"], cwd=ROOT, check=True)
    top = ROOT / "build/triton"
    server, backends = top / "pytriton/tritonserver", folder / "backends"
    shutil.copytree(server / "backends/python", backends / "python")
    stub = server / f"python_backend_stubs/3.{sys.version_info[1]}/triton_python_backend_stub"
    for program in shutil.copy(stub, backends / "python"), server / "bin/tritonserver":
        os.chmod(program, 0o755)
    (backends / "onnxruntime").mkdir()
    shutil.copy(Path(__file__).with_name("serve_stand_in.py"), backends / "onnxruntime/model.py")
    wrapper = folder / "tritonserver"
    wrapper.write_text(
        f"#!/bin/sh\nexport LD_LIBRARY_PATH='{top}/nvidia_pytriton.libs' FAULTS='{folder}'\n"
        f"export PYTHONPATH='{sysconfig.get_path('purelib')}'\n"
        f"exec '{server}/bin/tritonserver' '--backend-directory={backends}' "
        f"'--cache-directory={server}/caches' "
        '--backend-config=python,shm-default-byte-size=4194304 "$@"\n')
    wrapper.chmod(0o755)
    return folder


if __name__ == "__main__":
    install_triton(Path(sys.argv[1]).resolve())
