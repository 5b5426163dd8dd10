"""Local steps of the built-in models, summed on the GPU, against sums in host memory. Prints TAP."""
import os
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))
from harness import PROGRAM, complete, events, finish, free_ports, logs, report, run    # noqa: E402
from harness import skip, start, step_of, test, viaduct, wait_for, workspace            # noqa: E402
from job import STEPS, all_logs, sites, write_job                                       # noqa: E402
from machine import doctor                                                              # noqa: E402

EVERY = 4
NAMES = [gpu["name"] for gpu in doctor()["gpus"]]
GPUS = 2 if NAMES[:2] == NAMES[:1] * 2 else 1       # different models may round differently
ONE = {"gpus": 1, "ps_shards": 1}
ALL = {**ONE, "gpus": GPUS, "ranks": GPUS}
ADAM = "train.optimizer={name: adamw, lr: 0.01, schedule: constant}"
NO_SNAPSHOTS = "checkpoint.ram_every=1000"


def local(codec="none"):
    return f"sync.between={{mode: local, every: {EVERY}, growth: 0, codec: {codec}}}"


def train(job, name, *args, weights=None, over="nccl", **more):
    """Returns the run directory and what is wrong with the run."""
    folder = job.with_name(name)
    result = run(job, folder, *args, timeout=240, FAKE_CUDA_TRAFFIC=f"{folder}.traffic",
                 VIADUCT_NCCL="auto" if over == "nccl" else "off", **more)
    wrong = complete(folder, result, weights)
    return folder, wrong or ("" if f" over {over}" in all_logs(folder) else f"no sums over {over}")


def on_host(job, name, *args):
    """Returns the hash of the weights, or the error."""
    folder, wrong = train(job, f"{name}-host", *args, over="shm")
    return wrong or report(folder)["weights_sha256"]


def traffic(folder, direction):
    lines = map(str.split, Path(f"{folder}.traffic").read_text().splitlines())
    return sum(int(size) for way, size in lines if way == direction)


def encoded(job):
    """Two sites with two lanes each."""
    args = [local("int4"), ADAM, NO_SNAPSHOTS, "model.hidden=[512]", sites(ONE, ONE)]
    folder, wrong = train(job, "int4", *args, weights=on_host(job, "int4", *args))
    test("int4, and moments as signs: bitwise the weights of sums in host memory", not wrong, wrong)
    if os.environ.get("VIADUCT_REAL_GPU"):
        return skip("bytes between GPU and host", "only the fake driver counts them")
    each = (65 * 512 + 513 * 4) * 2 * STEPS // EVERY    # parameters, sites, rounds
    # Runs of twice the length test their GPUs as often, so the difference is that of the rounds.
    longer = [*args, f"train.steps={2 * STEPS}"]
    twice, _ = train(job, "int4-twice", *longer)
    on_host(job, "int4-twice", *longer)
    down, up = ((traffic(twice, way) - traffic(folder, way)) / each
                for way in ("to-host", "to-device"))
    before = (traffic(job.with_name("int4-twice-host"), "to-host")
              - traffic(job.with_name("int4-host"), "to-host")) / each
    test(f"per parameter, site and round, {down:.2f} bytes reach the host instead of {before:.0f}",
         0.84 < down < 0.9 and before >= 24)
    test("weights and moments reach the GPU once per version, not per lane", up < 17, up)


def killed(job):
    """Batch norm, several lanes at a time, empty steps of lanes, and a short last round."""
    args = [local(), ADAM, "train.steps=6", "train.batch=12", "train.lanes=12"]
    wanted = on_host(job, "killed", *args, sites({**ONE, "threads": 2}))
    folder, wrong = train(job, "killed", *args, sites({**ALL, "threads": 2}),
                          "checkpoint.ram_every=1", weights=wanted, failpoint="worker-step:kill:15")
    test(f"one of {GPUS} ranks dies after its first puts, and continues from snapshots: "
         "bitwise identical weights", not wrong and "snapshot of step" in all_logs(folder), wrong)


def moving_lanes(job):
    """The run has no end in sight, so each event comes in time on any machine."""
    folder, address = job.with_name("moving"), f"127.0.0.1:{free_ports(1)[0]}"
    args = [local(), ADAM, "checkpoint.every=1000 steps"]
    where = [sites(ALL, {**ONE, "via": "join"}),
             f"coordinator={{listen: '{address}', address: '{address}'}}"]
    home = start(job, folder, *args, *where, "train.steps=1000000",
                 failpoint="worker-reduce:slow:100")

    seen = [wait_for(lambda: step_of(folder), story=folder)]
    with subprocess.Popen([PROGRAM, "join", address, "--site", "b", "--dir", job.with_name("b"),
                           "--token", folder / "state/tokens/b.token"],
                          stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as joined:
        try:
            seen.append(wait_for(lambda: '"loss/b"' in (folder / "metrics.jsonl").read_text(),
                                 story=folder))
        finally:
            joined.terminate()
    left = step_of(folder)
    seen.append(wait_for(lambda: events(folder, "site left") and step_of(folder) > left + EVERY,
                         story=folder))
    viaduct("stop", folder)
    home.communicate(timeout=60)
    if not test("a site joins, takes lanes and leaves; the other site's ranks stay on NCCL",
                all(seen) and "over nccl" in all_logs(job.with_name("b"))
                and "over shm" not in all_logs(folder) and not report(folder)["restarts"],
                f"{logs(folder)}\n{seen}"):
        return
    args.append(f"train.steps={report(folder)['checkpoint']['step'] + 1}")
    _, wrong = train(job, "moving", *args, *where, "--resume",
                     weights=on_host(job, "moving", *args, sites(ONE)))
    test("... bitwise the weights of one rank that sums in host memory", not wrong, wrong)


def main():
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1")
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(visible.split(",")[:GPUS])
    with workspace() as name:
        mlp = write_job(Path(name))
        encoded(mlp)
        killed(write_job(Path(name), "cnn"))
        moving_lanes(mlp)
    finish()


main()
