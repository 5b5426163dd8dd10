"""Device, driver and versions of this machine. As a program, prints them as Markdown table rows."""
import functools
import json
import os
import platform
import subprocess
import sys

ASK_TORCH = ("import torch; print(int(torch.cuda.is_available()), "
             "f'PyTorch {torch.__version__} for CUDA {torch.version.cuda}')")


def output_of(*command):
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=120).stdout.strip()
    except (OSError, subprocess.TimeoutExpired):
        return ""


@functools.cache
def doctor():
    """It starts Python several times, which takes minutes in a busy, emulated machine."""
    return json.loads(subprocess.run([os.environ["VIADUCT_PROGRAM"], "doctor", "--json"],
                                     stdout=subprocess.PIPE, timeout=600).stdout)


def found(name):
    return next(check["found"] for check in doctor()["checks"] if check["name"] == name)


@functools.cache
def pytorch():
    """Its version, or "" without PyTorch, and whether it sees a GPU."""
    sees, _, version = output_of(sys.executable, "-c", ASK_TORCH).partition(" ")
    return version, sees == "1"


def row(*cells):
    return "| " + " | ".join(" ".join(c.split()).replace("|", "\\|") for c in cells) + " |"


def rows():
    gpus = [f"{g['name']} ({g['memory_bytes'] / 2**30:.0f} GiB)" for g in doctor()["gpus"]]
    devices = ", ".join(f"{gpus.count(g)} x {g}" for g in sorted(set(gpus)))
    release = output_of("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader")
    versions = [output_of(os.environ["VIADUCT_PROGRAM"], "version"),
                *(found(name) for name in ("CUDA", "cuDNN", "NCCL") if gpus),
                pytorch()[0] or "no PyTorch", f"Python {platform.python_version()}"]
    return [row("device", devices or "no GPU"),
            row("driver", "; ".join([*release.splitlines()[:1], found("GPU driver")])),
            row("versions", ", ".join(versions)),
            row("host", f"{found('CPU')}, Linux {platform.release()}")]


if __name__ == "__main__":
    print("\n".join(rows()))
