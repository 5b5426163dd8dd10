"""The published GPT-2 124M on fake GPUs. The other tests of GPUs have tiny models. Prints TAP.

Arguments choose scenarios: one_site, two_sites, fsdp, local_steps.
"""
import json
import os
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))        # has a packaging.py

from harness import ROOT, complete, finish, report, run, test, viaduct, workspace    # noqa: E402

SCRIPT = ROOT / "tests/long/gpt2_train.py"
LIMIT_S = 1200
ON_GPU = "the optimizer runs on the GPU"
# The fake driver fills new memory, which takes seconds in the thread that sends heartbeats.
FAKE = {"FAKE_GPU": "1", "FAKE_CUDA_RACES": "0", "VIADUCT_GPU_SUMS": "on",
        "VIADUCT_CUDA_LIBRARIES": str(ROOT / "build/release/fake"), "VIADUCT_LEASE_MS": "60000"}
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


def train(work, name, ranks, between=None, failpoint=None, lanes=2, **env):
    """ranks: of each site. Returns what went wrong, the report, the losses and the logs."""
    spec, directory = work / f"{name}.yaml", work / name
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "gpt2", "worker": {"program": str(SCRIPT)}, "export": None,
        "sites": [{"name": f"s{i}", "via": "local", "ranks": n} for i, n in enumerate(ranks)],
        "sync": {"between": between} if between else None, "checkpoint": {"ram_every": 1},
        "parallel": {"shard": ranks[0]} if "FSDP" in env else None,
        "train": {"steps": 3, "batch": 2, "lanes": lanes}}))
    wrong = complete(directory, run(spec, directory, failpoint=failpoint, timeout=LIMIT_S, **env))
    if wrong:
        return wrong, {}, [], ""
    lines = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    losses = {line["step"]: line["loss"] for line in lines}
    return "", report(directory), list(losses.values()), viaduct("logs", directory).stdout


def same_weights(title, host, trained, *lines, restarts=False):
    wrong, found, _, said = trained
    test(f"{title}: bitwise the weights of sums in host memory",
         not wrong and found["weights_sha256"] == host[1].get("weights_sha256")
         and all(line in said for line in lines) and bool(found["restarts"]) == restarts,
         f"{said}\n{host[0]}\n{wrong}\n{found.get('restarts')}")


def same_losses(title, trained):
    plain = subprocess.run([sys.executable, SCRIPT], stdout=subprocess.PIPE, text=True, check=True)
    alone, (wrong, _, losses, _) = json.loads(plain.stdout), trained
    test(f"{title}: the losses of the script alone",
         len(losses) == 3 and all(abs(a - b) < 1e-3 for a, b in zip(alone, losses)),
         f"{wrong}\n{alone}\n{losses}")


def one_site(work):
    host = train(work, "host", [1])
    same_losses("in host memory", host)
    same_weights("one GPU", host, train(work, "one", [1], **FAKE), ON_GPU)
    same_weights("two GPUs, a rank killed", host,
                 train(work, "two", [2], failpoint="worker-reduce:kill:2", **FAKE),
                 ON_GPU, "2 ranks sum over nccl", restarts=True)


def two_sites(work):
    int4 = {"codec": "int4"}
    same_weights("two sites with int4", train(work, "host", [1, 1], int4),
                 train(work, "gpus", [1, 1], int4, **FAKE), "1 rank sums over nccl")


def fsdp(work):
    host = train(work, "host", [2], lanes=1, FSDP="1")
    same_losses("FSDP in host memory", host)
    same_weights("FSDP on two GPUs", host, train(work, "gpus", [2], lanes=1, FSDP="1", **FAKE),
                 ON_GPU, "2 ranks sum over nccl")


def local_steps(work):
    """With all layers, the fake GPU and the RAM copies together need more than 24 GB."""
    rounds = {"between": {"mode": "local", "every": 2, "growth": 0, "span_epochs": True},
              "lanes": 1, "EVERY": "2", "LAYERS": "2"}
    same_weights("local steps, two layers", train(work, "host", [1], **rounds),
                 train(work, "gpu", [1], **rounds, **FAKE), "1 rank sums over nccl")


SCENARIOS = {f.__name__: f for f in (one_site, two_sites, fsdp, local_steps)}
for name in sys.argv[1:] or SCENARIOS:
    with workspace() as folder:
        SCENARIOS[name](Path(folder))
finish()
