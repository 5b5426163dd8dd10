"""Whole runs of the built-in models on the GPUs of this machine, against CPU runs. Prints TAP."""
import json
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))
from harness import complete, finish, report, run, skip, test, workspace    # noqa: E402
from job import MODELS, STEPS, all_logs, sites, write_job                   # noqa: E402
from machine import doctor                                                  # noqa: E402

TOLERANCE = 1e-3
# Different models of GPU may round differently, so the runs use the leading GPUs of one model.
NAMES = [gpu["name"] for gpu in doctor()["gpus"]]
GPUS = max(n for n in range(1, 5) if n == 1 or NAMES[:n] == NAMES[:1] * n)
ONE, ALL, CPU = {"gpus": 1}, {"gpus": GPUS, "ranks": GPUS}, {"gpus": 0}


def train(job, name, *args, weights=None, logged="", failpoint=None):
    """Returns the run directory and what is wrong with the run."""
    folder = job.with_name(f"{job.stem}-{name}")
    wrong = complete(folder, run(job, folder, *args, failpoint=failpoint, timeout=240), weights)
    if not wrong and logged not in all_logs(folder):
        wrong = f"{all_logs(folder)}\nthe logs do not contain '{logged}'"
    return folder, wrong


def losses(folder):
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [line["loss"] for line in lines if "loss" in line]


def against_cpu(title, job, name, gpu_sites, *args, logged="uses GPU"):
    cpu, wrong = train(job, f"{name}-cpu", sites(*({**s, **CPU} for s in gpu_sites)), *args)
    gpu, also = train(job, name, sites(*gpu_sites), *args, logged=logged)
    if wrong or also:
        test(title, False, wrong + also)
        return None
    wanted, got = losses(cpu), losses(gpu)
    worst = max(abs(a - b) for a, b in zip(wanted, got))
    test(f"{title}: the losses differ from a CPU's by {worst:.1e}",
         len(wanted) == len(got) > 1 and worst <= TOLERANCE and got[-1] < got[0], (wanted, got))
    return report(gpu)["weights_sha256"]


def layouts_and_faults(job, weights):
    def same(title, name, *args, **more):
        folder, wrong = train(job, name, *args, weights=weights, **more)
        if more.get("failpoint") and not report(folder).get("restarts"):
            wrong += "no process was restarted"
        test(f"{title}: bitwise identical weights", not wrong, wrong)

    if GPUS > 1:
        nccl = f"{GPUS} ranks sum over nccl"
        same(f"NCCL with {GPUS} ranks", "nccl", sites(ALL), logged=nccl)
        against_cpu("NCCL adds in its own order", job, "free", [ALL], "train.deterministic=false",
                    logged=nccl)
    else:
        skip("NCCL with several ranks", "needs two GPUs of one model")
    same("two ranks share a GPU", "shared", sites({**ONE, "ranks": 2}))
    same("a rank is killed while the ranks sum", "killed", sites({**ALL, "ps_shards": 1}),
         failpoint="worker-reduce:kill:5")
    same("a rank is killed after its optimizer ran on the GPU", "applied", sites(ALL),
         "checkpoint.ram_every=3", failpoint="ps-apply:kill:7", logged="optimizer runs on the GPU")
    _, wrong = train(job, "resumed", sites(ONE), f"train.steps={STEPS // 3}")
    test("a short run leaves a checkpoint", not wrong, wrong)
    same("it resumes over two sites", "resumed", sites(ONE, ONE), "--resume")


def main():
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(visible.split(",")[:GPUS])
    with workspace() as name:
        jobs = {family: write_job(Path(name), family) for family in MODELS}
        weights = {family: against_cpu(f"{family}, NCCL with one rank", job, "one", [ONE],
                                       logged="1 rank sums over nccl")
                   for family, job in jobs.items()}
        if weights["cnn"]:
            layouts_and_faults(jobs["cnn"], weights["cnn"])
        against_cpu("int8 between two sites", jobs["mlp"], "int8", [ONE, ONE],
                    "sync.between.codec=int8")
        against_cpu("local steps", jobs["mlp"], "local", [ONE, ONE],
                    "sync.between={mode: local, every: 2, growth: 0}")
    finish()


main()
