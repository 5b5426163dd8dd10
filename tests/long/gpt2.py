"""The published GPT-2 124M on fake GPUs. The other tests of GPUs have tiny models. Prints TAP."""
import json
import os
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))        # has a packaging.py

from harness import ROOT, complete, finish, report, run, test, viaduct, workspace    # noqa: E402

SCRIPT = ROOT / "tests/long/gpt2_train.py"
LIMIT_S = 1200
FAKE = {"FAKE_GPU": "1", "FAKE_CUDA_RACES": "0", "VIADUCT_GPU_SUMS": "on",
        "VIADUCT_CUDA_LIBRARIES": str(ROOT / "build/release/fake")}
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


def train(work, name, ranks, codec=None, failpoint=None, **env):
    """ranks: of each site. Returns what went wrong, the report, the losses and the logs."""
    spec, directory = work / f"{name}.yaml", work / name
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "gpt2", "worker": {"program": str(SCRIPT)}, "export": None,
        "sites": [{"name": f"s{i}", "via": "local", "ranks": n} for i, n in enumerate(ranks)],
        "sync": {"between": {"codec": codec}} if codec else None, "checkpoint": {"ram_every": 1},
        "train": {"steps": 3, "batch": 2, "lanes": 2}}))
    wrong = complete(directory, run(spec, directory, failpoint=failpoint, timeout=LIMIT_S, **env))
    if wrong:
        return wrong, {}, [], ""
    lines = map(json.loads, (directory / "metrics.jsonl").read_text().splitlines())
    losses = {line["step"]: line["loss"] for line in lines}
    return "", report(directory), list(losses.values()), viaduct("logs", directory).stdout


def same_weights(title, wanted, trained, *lines, restarts=False):
    wrong, found, _, said = trained
    test(f"{title}: bitwise the weights of sums in host memory",
         not wrong and found["weights_sha256"] == wanted.get("weights_sha256")
         and all(line in said for line in lines) and bool(found["restarts"]) == restarts,
         f"{wrong}\n{found.get('restarts')}\n{said}")


def main(work):
    plain = subprocess.run([sys.executable, SCRIPT], stdout=subprocess.PIPE, text=True, check=True)
    alone = json.loads(plain.stdout)
    wrong, wanted, losses, _ = train(work, "host", [1])
    test("in host memory: the losses of the script alone",
         len(losses) == 3 and all(abs(a - b) < 1e-3 for a, b in zip(alone, losses)),
         f"{wrong}\n{alone}\n{losses}")
    on_gpu = "the optimizer runs on the GPU"
    same_weights("one GPU", wanted, train(work, "one", [1], **FAKE), on_gpu)
    same_weights("two GPUs, a rank killed", wanted,
                 train(work, "two", [2], failpoint="worker-reduce:kill:2", **FAKE),
                 on_gpu, "2 ranks sum over nccl", restarts=True)
    wanted = train(work, "host-int4", [1, 1], "int4")[1]
    same_weights("two sites with int4", wanted, train(work, "int4", [1, 1], "int4", **FAKE),
                 "1 rank sums over nccl")


with workspace() as folder:
    main(Path(folder))
finish()
