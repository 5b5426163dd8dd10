"""One training loop under torchrun (DDP, gloo) and under Viaduct; `ddp.py compare` runs both.

A machine's speed drifts within seconds. So both jobs stay alive, and take turns of a few steps.
With BENCH_RELEASE=FOLDER, the Viaduct that is built there takes turns too.
"""

import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
BATCH, RANKS = int(os.environ.get("BENCH_BATCH", 16)), 2
RELEASE = os.environ.get("BENCH_RELEASE")
TURN_STEPS, WARM_TURNS, PATIENCE_S = 3, 2, 120


def train():
    """Each rank asks $BENCH_SOCKET for a turn, and tells the seconds of the last one's steps."""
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
        replica = model
        batches = run.loader(data, batch_size=BATCH // RANKS, shuffle=True)
    else:
        torch.distributed.init_process_group("gloo")
        replica = torch.nn.parallel.DistributedDataParallel(model)
        sampler = torch.utils.data.DistributedSampler(data)
        batches = torch.utils.data.DataLoader(data, BATCH // RANKS, sampler=sampler)
    times = []
    batches = iter(batches)
    judge = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    judge.connect(os.environ["BENCH_SOCKET"])
    for step in run.steps(steps + 1) if run else range(steps + 1):
        times.append(time.perf_counter())
        if step % TURN_STEPS == 0:
            judge.send(json.dumps([b - a for a, b in zip(times, times[1:])]).encode())
            judge.recv(1)
            times = [time.perf_counter()]
        work.loss_of(replica, *next(batches)).backward()
        if run:
            run.average()
        optimizer.step()
        optimizer.zero_grad()
    if run:
        run.leave()
    else:
        torch.distributed.destroy_process_group()


@contextlib.contextmanager
def started(kind, steps):
    """The sockets of the job's ranks, which wait for their first turn."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-ddp-"))
        door = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        door.bind(f"{folder}/turns")
        door.listen()
        env = dict(os.environ, BENCH_SOCKET=f"{folder}/turns", BENCH_STEPS=str(steps))
        env["OMP_NUM_THREADS"] = "1"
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
            tree = Path(RELEASE) if kind == "release" else ROOT
            command = [tree / "viaduct", "run", f"{folder}/job.yaml", "--dir", f"{folder}/run"]
        log = stack.enter_context(open(f"{folder}/log", "w"))
        process = stack.enter_context(subprocess.Popen(command, env=env, stdout=log, stderr=log))
        try:
            ranks = [stack.enter_context(door.accept()[0]) for _ in range(RANKS)]
            for rank in ranks:
                rank.recv(4096)
            yield ranks
            for rank in ranks:
                rank.send(b"!")
            process.wait(PATIENCE_S)
        finally:
            if process.poll() != 0:
                process.terminate()
                print(f"{kind}:", Path(log.name).read_text()[-2000:], file=sys.stderr)


def turn(ranks):
    """Mean seconds of a step. The first of a turn finds the caches full of the other job."""
    for rank in ranks:
        rank.send(b"!")
    return statistics.mean(s for rank in ranks for s in json.loads(rank.recv(4096))[1:])


def compare(runs, steps):
    socket.setdefaulttimeout(PATIENCE_S)
    turns, pairs = WARM_TURNS + -(-steps // TURN_STEPS), []
    steps = turns * TURN_STEPS
    for _ in range(runs):
        with contextlib.ExitStack() as stack:
            kinds = ["viaduct", "ddp", *(["release"] if RELEASE else [])]
            jobs = [stack.enter_context(started(kind, steps)) for kind in kinds]
            pairs += [[turn(job) for job in jobs] for _ in range(turns)][WARM_TURNS:]
    ours, theirs, *_ = (statistics.median(column) for column in zip(*pairs))
    ratios = sorted(a / b for a, b, *_ in pairs)
    release = {}
    if RELEASE:
        release["release_ratio"] = round(statistics.median(c / b for _, b, c in pairs), 3)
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
                **release,
                "pairs": len(ratios),
                "ratio_quartiles": [round(q, 3) for q in statistics.quantiles(ratios)[::2]],
            }
        )
    )


if __name__ == "__main__":
    if sys.argv[1:2] == ["compare"]:
        compare(int(sys.argv[2]), int(sys.argv[3]))
    else:
        train()
