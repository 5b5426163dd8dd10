"""One training loop under torchrun (DDP, gloo) and under Viaduct; `ddp.py compare` runs both."""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
BATCH, RANKS, WARM = int(os.environ.get("BENCH_BATCH", 16)), 2, 8


def train():
    """Rank 0 writes the seconds of each step to $BENCH_OUT."""
    sys.path.insert(0, str(HERE / "rivals"))
    import torch
    import work

    torch.set_num_threads(1)
    torch.manual_seed(1)
    model, data, steps = work.GPT(384, 6), work.Text(), int(os.environ["BENCH_STEPS"])
    optimizer = work.optimizer(model.parameters())
    run = None
    if os.environ.get("VIADUCT_RUN"):
        import viaduct

        run = viaduct.join(model, state={"optimizer": optimizer})
        replica, rank = model, run.rank
        batches = run.loader(data, batch_size=BATCH // RANKS, shuffle=True)
    else:
        torch.distributed.init_process_group("gloo")
        rank = torch.distributed.get_rank()
        replica = torch.nn.parallel.DistributedDataParallel(model)
        sampler = torch.utils.data.DistributedSampler(data)
        batches = torch.utils.data.DataLoader(data, BATCH // RANKS, sampler=sampler)
    times = []
    batches = iter(batches)
    for _ in run.steps(steps + 1) if run else range(steps + 1):
        times.append(time.perf_counter())
        work.loss_of(replica, *next(batches)).backward()
        if run:
            run.average()
        optimizer.step()
        optimizer.zero_grad()
    if rank == 0:
        seconds = [b - a for a, b in zip(times, times[1:])][WARM:]
        Path(os.environ["BENCH_OUT"]).write_text(json.dumps(seconds))
    if run:
        run.leave()
    else:
        torch.distributed.destroy_process_group()


def once(kind, steps):
    """Median seconds of a step."""
    with tempfile.TemporaryDirectory(prefix="bench-ddp-") as folder:
        out = Path(folder, "out")
        env = dict(os.environ, BENCH_OUT=str(out), BENCH_STEPS=str(steps), OMP_NUM_THREADS="1")
        if kind == "ddp":
            command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
            command += ["--nproc_per_node", str(RANKS), __file__]
        else:
            job = {
                "viaduct": "v1",
                "name": "ddp",
                "worker": {"program": __file__},
                "parallel": "script",
                "sites": [{"name": "a", "via": "local", "ranks": RANKS}],
                "checkpoint": {"every": "100000 steps"},
                "export": None,
            }
            Path(folder, "job.yaml").write_text(json.dumps(job))
            command = [ROOT / "viaduct", "run", f"{folder}/job.yaml", "--dir", f"{folder}/run"]
        done = subprocess.run(command, env=env, capture_output=True, text=True)
        if done.returncode or not out.exists():
            sys.exit(f"{kind} failed:\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}")
        return statistics.median(json.loads(out.read_text()))


def compare(runs, steps):
    pairs = []
    for _ in range(runs):
        pairs.append((once("viaduct", steps), once("ddp", steps)))
        print(json.dumps({"viaduct_s": pairs[-1][0], "ddp_s": pairs[-1][1]}), file=sys.stderr)
    ours, theirs = (statistics.median(column) for column in zip(*pairs))
    ratios = sorted(a / b for a, b in pairs)
    print(
        json.dumps(
            {
                "bench": "ddp",
                "parameters": 10_867_200,
                "ranks": RANKS,
                "batch": BATCH,
                "viaduct_ms": round(1e3 * ours, 1),
                "ddp_gloo_ms": round(1e3 * theirs, 1),
                "ratio": round(statistics.median(ratios), 3),
                "ratio_min_max": [round(ratios[0], 3), round(ratios[-1], 3)],
            }
        )
    )


if __name__ == "__main__":
    if sys.argv[1:2] == ["compare"]:
        compare(int(sys.argv[2]), int(sys.argv[3]))
    else:
        train()
