"""Memory of a script with its own loop: against `viaduct plan`, and against plain PyTorch.

usage: build/venv-oracle/bin/python bench/own_memory.py [bare|fsdp|frozen [MILLIONS]] [KEY=VALUE...]
Two sites train about MILLIONS parameters with AdamW: of one rank each, with fsdp of two. Prints one
line of JSON with pairs [predicted, measured], in MB and seconds. A rank's memory is its largest
resident size without mapped libraries, with its journal of that moment. Exits with 1 if the
prediction misses that by more than 10 %, or if the rank needs more than plain PyTorch, two copies
each of its part of the state and of the parameters, and 400 MB. `node_from_shapes` is what Viaduct
adds to site a, against `plan --model`.
"""
import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "tests/e2e"))
import harness  # noqa: E402
from memory import private  # noqa: E402

SCRIPT = HERE / "own_memory_script.py"
STEPS, TIMEOUT_S, ALLOWANCE_BYTES = 12, 1800, 400e6


def look(run: Path) -> Counter[str]:
    """Bytes at this moment: of a server (it has all shards), site a's files, and rank a/0."""
    now: Counter[str] = Counter()
    now["server"] = max((private(pid) for pid, _ in harness.processes(run, "ps")), default=0)
    with contextlib.suppress(OSError, IndexError):
        job = (run / "state/job").read_text().split()[0]
        for path in Path(os.environ.get("VIADUCT_SHM_DIR", "/dev/shm")).glob(f"viaduct-{job}-a-*"):
            size_bytes = 512 * path.stat().st_blocks
            now["shared"] += size_bytes
            now["journal"] += size_bytes if "-journal0-" in path.name else 0
        status = Path("/proc", (run.parent / "viaduct-a-0.pid").read_text(), "status").read_text()
        resident_kb = re.findall(r"Rss(?:Anon|Shmem):\s*(\d+)", status)
        now["rank"] = now["journal"] + 1024 * sum(map(int, resident_kb))
    return now


def watched(spec: Path, run: Path, overrides: list[str]) -> Counter[str]:
    most: Counter[str] = Counter()
    with open(run.with_suffix(".out"), "w+") as said:
        process = subprocess.Popen([harness.PROGRAM, "run", spec, "--dir", run, *overrides],
                                   stdout=said, stderr=said)
        while process.poll() is None:
            most |= look(run)
            time.sleep(0.05)
        if process.returncode:
            sys.exit(run.with_suffix(".out").read_text()[-2000:])
    return most


def measure(folder: Path, way: str, millions: str, overrides: list[str]) -> dict[str, Any]:
    ranks, arguments = 2 if way == "fsdp" else 1, [way, millions, str(STEPS)]
    spec = folder / "spec.yaml"
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "memory", "parallel": "script", "export": None,
        "worker": {"program": str(SCRIPT), "args": ["viaduct", *arguments], "folder": str(folder)},
        "checkpoint": {"every": f"{STEPS // 2} steps", "keep": 1},
        "sites": [{"name": name, "via": "local", "ranks": ranks, "threads": 1} for name in "ab"]}))
    plan = json.loads(harness.viaduct("plan", spec, "--json", *overrides, timeout=TIMEOUT_S).stdout)
    if plan["memory_bytes"] is None:
        sys.exit("\n".join(plan["reasons"]))
    subprocess.run([sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}",
                    "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1",
                    SCRIPT, "plain", *arguments], cwd=folder, check=True,
                   env={**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"})
    most, site = watched(spec, folder / "run", overrides), plan["sites"][0]
    plain, own = (json.loads((folder / f"{kind}-a-0.json").read_text())
                  for kind in ("plain", "viaduct"))
    rank_bytes = max(own["peak_bytes"], most["rank"])
    bound_bytes = 2 * own["state_bytes"] + 2 * own["parameter_bytes"] + ALLOWANCE_BYTES
    sizes = {"rank": (site["memory_per_rank_bytes"], rank_bytes),
             "plain": (site["rank_memory_bytes"]["plain"], plain["peak_bytes"]),
             "journal": (site["rank_memory_bytes"]["journal"], most["journal"]),
             "shared_memory": (site["shared_memory_bytes"], most["shared"]),
             "server": (sum(shard["memory_bytes"] for shard in plan["shards"]), most["server"]),
             "link_per_step": (plan["wan_bytes_per_step"],
                               harness.report(folder / "run")["wan"]["bytes_sent"] / STEPS)}
    shapes = json.loads(harness.viaduct("plan", spec, "--json", "--model", str(plan["parameters"]),
                                        "sites.0.gpus=0", "sites.1.gpus=0",
                                        *overrides).stdout)["sites"][0]
    sizes["node_from_shapes"] = (
        shapes["nodes"][0]["memory_bytes"] + ranks * shapes["beside_weights_bytes"],
        ranks * (rank_bytes - plain["peak_bytes"]) + most["server"])
    return {"bench": "own_memory", "way": way, "parameters": plan["parameters"],
            **{name: [round(n / 1e6) for n in pair] for name, pair in sizes.items()},
            "step_s": [round(plan["step_seconds_predicted"], 3), round(own["step_s"], 3)],
            "beyond_plain": round((rank_bytes - plain["peak_bytes"]) / 1e6),
            "bound": round(bound_bytes / 1e6),
            "within_bound": rank_bytes - plain["peak_bytes"] <= bound_bytes,
            "predicted": abs(site["memory_per_rank_bytes"] / rank_bytes - 1) <= 0.1}


def main(words: list[str]) -> int:
    names = [word for word in words if "=" not in word]
    way, millions = (*names, *("bare", "32")[len(names):])
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with harness.workspace() as folder:
        line = measure(Path(folder), way, millions, [word for word in words if "=" in word])
    print(json.dumps(line))
    return 0 if line["within_bound"] and line["predicted"] else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
