"""What the built-in models do on a GPU beyond plain runs (runs.py), against the CPU. Prints TAP."""
import json
import math
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))
from harness import complete, environment, finish, report, run, skip    # noqa: E402
from harness import test, viaduct, workspace                            # noqa: E402
from job import all_logs, sites, write_job                              # noqa: E402

GPU = "cuda:0"
ON_FAKES = not os.environ.get("VIADUCT_REAL_GPU")
# Rounding may move a weight across the threshold of pruning, so real libraries get more room.
TOLERANCE = 1e-3 if ON_FAKES else 2e-2
# More lanes than streams. The steps of an epoch have 11 or 12 samples, so some lanes are empty.
UNEVEN = ["train.batch=12", "train.lanes=12", "train.optimizer.clip=0.5"]
EXPORT = "export={prune: {sparsity: 0.5, epochs: 1}, gate: {max_total_drop: 1}, to: [safetensors]}"
LOCAL = ["sync.between={mode: local, every: 4, growth: 0}", "checkpoint.ram_every=1",
         "train.optimizer={name: adamw, lr: 0.01, eps: 0.001, clip: 0.5}", "train.lanes=2", EXPORT,
         sites({"threads": 2, "ps_shards": 1})]


def close(wanted, got):
    return len(wanted) == len(got) > 1 and all(
        math.isclose(a, b, rel_tol=TOLERANCE) for a, b in zip(wanted, got))


def bench(job, device, **env):
    result = viaduct("bench", "train", job, *UNEVEN, "--full", "--json", timeout=240,
                     env=environment(VIADUCT_DEVICE=device, **env))
    return json.loads(result.stdout) if result.returncode == 0 else {"error": result.stderr}


def alone(job):
    cpu, gpu = bench(job, "cpu"), bench(job, GPU)
    test("bench train: the losses of a CPU, and the GPU's kernels are named",
         gpu.get("kernels", "").startswith("sm")
         and close(*([r["loss"], r["eval_loss"]] for r in (cpu, gpu))), (cpu, gpu))
    direct = bench(job, GPU, VIADUCT_CUDA_GRAPHS="off", FAKE_CUDA_FAIL="cuGraphLaunch:1:719")
    test("without CUDA graphs: bitwise identical weights",
         direct.get("weights_sha256", "") == gpu.get("weights_sha256"), direct)
    wrong = bench(job, GPU, VIADUCT_CUDA_GRAPHS="no")
    test("... an unknown value is refused", "auto or off" in wrong.get("error", ""), wrong)
    return gpu


def train(job, name, device, *args, weights=None, **more):
    folder = job.with_name(name)
    result = run(job, folder, *args, timeout=240, VIADUCT_DEVICE=device, **more)
    return folder, complete(folder, result, weights)


def losses(folder):
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [line["loss"] for line in lines if "loss" in line]


def exported(folder):
    return {f.name: f.read_bytes() for f in folder.glob("export/**/*.safetensors")}


def against_cpu(title, job, name, *args, weights=None):
    cpu, wrong = train(job, f"{name}-cpu", "cpu", *args)
    gpu, also = train(job, name, GPU, *args, weights=weights)
    test(title, not wrong + also and close(losses(cpu), losses(gpu)) and exported(gpu),
         wrong + also or (losses(cpu), losses(gpu), list(exported(gpu))))
    return gpu


def synchronous(job, solo):
    gpu = against_cpu("train, prune, export: the losses of a CPU, the weights of bench train",
                      job, "sync", *UNEVEN, EXPORT, weights=solo.get("weights_sha256"))
    host, wrong = train(job, "host", GPU, *UNEVEN, EXPORT, VIADUCT_GPU_OPTIMIZER="off")
    on_gpu = ["the optimizer runs on the GPU" in all_logs(folder) for folder in (gpu, host)]
    test("the optimizers on the GPU and on the CPU prune and export the same model",
         not wrong and on_gpu == [True, False] and exported(host) == exported(gpu), (wrong, on_gpu))
    test("the report names the kernels", f'"{solo.get("kernels")}"' in json.dumps(report(gpu)))
    _, wrong = train(job, "resumed", GPU, *UNEVEN, "train.steps=5")
    resumed, also = train(job, "resumed", GPU, *UNEVEN, EXPORT, sites({"ranks": 2}), "--resume")
    test("a resumed run with two ranks exports the same model",
         not wrong + also and exported(resumed) == exported(gpu), wrong + also)


def local_steps(job):
    gpu = against_cpu("local steps with clipping and pruning: the losses of a CPU",
                      job, "local", *LOCAL)
    killed, wrong = train(job, "killed", GPU, *LOCAL, failpoint="worker-step:kill:13")
    test("a killed worker continues from its snapshot, and the run exports the same model",
         not wrong and "snapshot of step" in all_logs(killed) and exported(killed) == exported(gpu),
         wrong or all_logs(killed))


def failures(job, solo):
    def fails(title, name, text, *args, **env):
        result = run(job, job.with_name(name), *args, timeout=240, VIADUCT_DEVICE=GPU, **env)
        test(title, result.returncode > 0 and text in result.stderr, result.stderr)

    fails("a run that diverges ends with the remedy", "nan", "train.optimizer.lr",
          "train.optimizer={name: sgd, lr: 1e6, weight_decay: 1e6}")
    if not ON_FAKES:
        return skip("failures of the libraries", "only the fakes fail on request")
    fails("without a deterministic engine, the run ends with the remedy", "engine", "`gpus: 0`",
          sites({"gpus": 1}), FAKE_CUDNN_NO_ENGINE="1")
    folder, wrong = train(job, "fault", GPU, *UNEVEN, sites({"ranks": 2, "ps_shards": 1}),
                          weights=solo.get("weights_sha256"), FAKE_CUDA_FAIL="cuGraphLaunch:33:719")
    test("a fault of the GPU in a replay restarts the workers: bitwise identical weights",
         not wrong and report(folder)["restarts"] and "error 719" in all_logs(folder), wrong)


def main():
    with workspace() as name:
        job = write_job(Path(name), "cnn")
        solo = alone(job)
        synchronous(job, solo)
        local_steps(job)
        failures(job, solo)
    finish()


main()
