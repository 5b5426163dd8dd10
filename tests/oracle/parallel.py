"""Runs parallel_train.py with the model in one rank, over several, and over those of two hosts, which are network namespaces; compares the weights. MODEL_RANKS:
how many ranks may hold it, where that is not the number of GPUs. Prints TAP."""
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))
sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))        # has a packaging.py

import torch                                    # noqa: E402
from forking import forking_path                # noqa: E402
from harness import FULL, ROOT, complete, finish, report, script_ranks, skip, start, step_of, test, viaduct, wait_for, workspace    # noqa: E402
from net import Switch, inside, reason_not      # noqa: E402
from pytorch_device import DEVICE               # noqa: E402

SCRIPT = ROOT / "tests/oracle/parallel_train.py"
FAKES = ROOT / "build/release/fake"
LIMIT = 300
# Samples of the data and of a step, and steps that go into a second pass. 4 lanes have 8 or 7 samples each.
EVEN, UNEVEN = ((512, 32, 20), (500, 30, 20)) if FULL else ((288, 32, 10), (115, 30, 6))
CHECKPOINT_EVERY, KILL_STEP = (5, 7) if FULL else (2, 3)
# The third snapshot of lane 1 in the second round, which the short pass cuts to 4 steps.
KILL_SNAPSHOT = 28 if FULL else 27
LOCAL = {"between": {"mode": "local", "every": 5, "growth": 0}}
# NCCL needs a GPU for each rank that holds a part of a model.
MODEL_RANKS = torch.cuda.device_count() if DEVICE.type == "cuda" else int(os.environ.get("MODEL_RANKS", 8))


def weights_of(file):
    """Of a safetensors file, without that library: a machine with a GPU may lack it."""
    data = file.read_bytes()
    size = int.from_bytes(data[:8], "little")
    head = json.loads(data[8:8 + size])
    return {name: torch.frombuffer(bytearray(data[8 + size + t["data_offsets"][0]:8 + size + t["data_offsets"][1]]), dtype=torch.float32)
            for name, t in head.items() if name != "__metadata__"}


# Starts the second half of a site's ranks in another network, and each half with shared memory of its own, as agents on two hosts would.
ON_TWO_HOSTS = '''#!/bin/sh
host=$((VIADUCT_RANK * 2 / VIADUCT_RANKS)) memory={work}/memory
export VIADUCT_HOST_INDEX=$host VIADUCT_HOST_ADDRESS=10.78.0.$((host + 1)) VIADUCT_SHM_DIR=$memory$host
mkdir -p "$VIADUCT_SHM_DIR"
[ $host = 0 ] && net={first} || net={second}
export TEST_NETWORK=/run/netns/$net
exec nsenter --net=$TEST_NETWORK python3 "$@"
'''


def train(w, name, sites, kill=None, worker=None, host=None, kind="parallel", sync=None,
          failpoint=None, env=None, **parallel):
    """What went wrong, and the final weights by name. kill: which rank of the first site. host: network namespace and address of the run."""
    samples, batch, steps = EVEN if sync else UNEVEN
    directory, spec = w / name, w / f"{name}.yaml"
    spec.write_text(json.dumps({"viaduct": "v1", "name": "parallel", "worker": worker or {"program": str(SCRIPT)}, "export": None, "checkpoint": {"every": 5 if sync else CHECKPOINT_EVERY, "ram_every": 1},
                                "sites": sites, "coordinator": {"listen": f"{host[1] if host else '127.0.0.1'}:0"},
                                "train": {"steps": steps, "batch": batch, "lanes": 4}, "sync": sync, **({"parallel": parallel} if parallel else {})}))
    hold = w / f"{name}.hold-{KILL_STEP + 1}"
    if kill is not None:
        hold.touch()
    p = start(spec, directory, failpoint=failpoint, KIND=kind, SLOW="0" if kill is None else "0.1", SAMPLES=str(samples), SIZE="8" if sync else "4", within=inside(host[0]) if host else (), **(env or {}))
    if kill is not None:
        wait_for(lambda: step_of(directory) >= KILL_STEP, LIMIT, running=[p], story=directory)
        os.kill(next(pid for pid in script_ranks(directory, SCRIPT) if {f"VIADUCT_RANK={kill}", f"VIADUCT_SITE={sites[0]['name']}"}
                     <= set((Path("/proc") / str(pid) / "environ").read_text().split("\0"))), signal.SIGKILL)
        hold.unlink()
    out, err = p.communicate(timeout=LIMIT)
    wrong = complete(directory, subprocess.CompletedProcess([], p.returncode, out, err))
    if kill is not None and not report(directory).get("restarts"):
        wrong = f"nothing was started again\n{wrong}"
    file = w / f"{name}.safetensors"
    r = viaduct("ckpt", "convert", directory, file)
    return wrong or r.stderr if r.returncode or wrong else "", weights_of(file) if file.exists() else {}


def two_hosts(w, wanted):
    """A model of four ranks, two on each host."""
    title = f"FSDP and tensor parallelism over two hosts{', a rank of the second killed' * FULL}: every bit as on one host"
    why = reason_not()
    if why:
        skip(title, why)
        return
    with Switch(2) as switch:
        launcher = w / "on-two-hosts"
        launcher.write_text(ON_TWO_HOSTS.format(work=w, first=switch.hosts[0][0], second=switch.hosts[1][0]))
        launcher.chmod(0o755)
        wrong, got = train(w, "hosts", [{"name": "a", "via": "local", "ranks": 4}], 3 if FULL else None, {"program": str(launcher), "args": [str(SCRIPT)]}, switch.hosts[0],
                           shard=2, tensor=2)
        test(title, not wrong and got.keys() == wanted.keys() and all(wanted[k].equal(got[k]) for k in wanted), wrong)


def other_path(w, title, first, wanted, sites, line, kill=None, env=None, **options):
    """Repeats the run `first`: with a fake GPU after one on CPUs, in host memory after one on GPUs."""
    title = f"{title}, summed on GPUs: bitwise the weights of sums in host memory"
    name = on_gpus = f"{first}-again"
    if DEVICE.type == "cuda":
        on_gpus, env = first, {"VIADUCT_GPU_SUMS": "off"}
    elif (FAKES / "libcuda.so.1").exists() and not os.environ.get("VIADUCT_REAL_GPU"):
        env = {"FAKE_GPU": "1", "VIADUCT_CUDA_LIBRARIES": str(FAKES), "FAKE_CUDA_DELAY_US": "3000", "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5",
               "FAKE_CUDA_GPUS": "6", **(env or {})}
    else:
        skip(title, "neither a GPU nor the fake driver (make fakes)")
        return
    wrong, got = train(w, name, sites, kill, env=env, **options)
    said = viaduct("logs", w / on_gpus).stdout
    test(title, not wrong and line in said and got.keys() == wanted.keys() and all(wanted[k].equal(got[k]) for k in wanted), f"{wrong}\n{said[-3000:]}")


def local_steps(w, one, pair, four):
    wrong, wanted = train(w, "local-plain", [one], kind="plain", sync=LOCAL)
    test("local steps, a model in one rank", not wrong and wanted, wrong)
    for name, site, parallel in (("FSDP", pair, {"shard": 2}),
                                 ("FSDP and tensor parallelism", four, {"shard": 2, "tensor": 2})):
        ranks = parallel["shard"] * parallel.get("tensor", 1)
        if ranks > 2 and not FULL:
            continue
        if MODEL_RANKS < ranks:
            skip(f"local steps, {name}", f"needs {ranks} GPUs, one for each rank; there are {MODEL_RANKS}")
            continue
        wrong, got = train(w, f"local-{ranks}", [site], sync=LOCAL,
                           failpoint=f"worker-snapshot:kill:{KILL_SNAPSHOT}", **parallel)
        said = viaduct("logs", w / f"local-{ranks}").stdout
        test(f"local steps, {name}, a rank killed in its snapshot: all load the one before",
             said.count("lane 1 continues from its snapshot of step 7") == ranks, said[-2000:])
        apart = max(float((wanted[k] - got[k]).abs().max()) for k in wanted) if got.keys() == wanted.keys() else 9.0
        test(f"local steps, {name}: the weights of the plain model, but for rounding", not wrong and apart < 1e-4, f"{apart}\n{wrong}")
        if ranks == 2:
            other_path(w, f"local steps, {name}", "local-2", got, [site], "2 ranks sum over nccl", sync=LOCAL, **parallel)


def refusals():
    """In this process, as rank 1 of four. PyTorch's fake backend needs no other ranks."""
    from torch.distributed.tensor import DTensor, Shard
    from torch.distributed.tensor.placement_types import _StridedShard
    from torch.testing._internal.distributed.fake_pg import FakeStore
    from viaduct import parallel
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=1, world_size=4)
    mesh = torch.distributed.init_device_mesh("cpu", (2, 2), mesh_dim_names=parallel.DIMS)

    def error_of(dim, placement=Shard(0)):
        tensor = DTensor.from_local(torch.ones(4), mesh[dim], [placement]) if dim else torch.ones(4)
        try:
            parallel.place_of(tensor)
            parallel.check("w", tensor, True)
        except (TypeError, ValueError) as why:
            return str(why)
        return ""

    with mock.patch.dict(os.environ, VIADUCT_RANK="1", VIADUCT_PARALLEL="shard=2,tensor=2"):
        test("a parameter that FSDP does not shard is refused, also if tensor parallelism splits it",
             all("'w' is not sharded" in error_of(dim) for dim in (None, "tensor")) and not error_of("shard"))
        test("a part with gaps is refused", "not contiguous" in error_of("shard", _StridedShard(0, split_factor=2)))
    torch.distributed.destroy_process_group()


def main():
    one, pair, four = ({"name": "a", "via": "local", "ranks": n} for n in (1, 2, 4))
    with forking_path("torch.distributed.fsdp", "torch.distributed.tensor.parallel") as path, workspace() as name:
        w, os.environ["PATH"] = Path(name), path
        wrong, wanted = train(w, "plain", [one], kind="plain")
        test("a model in one rank", not wrong and len(wanted) == 18, wrong)
        for least, most, title, sites, kill, parallel in (
                (1, 1, "FSDP in one rank", [one], None, {}),
                (2, 5, "FSDP over two ranks, one killed", [pair], 0, {"shard": 2}),
                (4, 99, "FSDP and tensor parallelism over four ranks", [four], None, {"shard": 2, "tensor": 2}),
                (6, 99, "FSDP at two sites, a rank killed", [pair, {"name": "b", "via": "local", "ranks": 4}], 0, {"shard": 2})):
            if MODEL_RANKS < least:
                skip(title, f"needs {least} GPUs, one for each rank; there are {MODEL_RANKS}")
            if not least <= MODEL_RANKS <= most:
                continue
            wrong, got = train(w, title.split()[-1], sites, kill, env={"DEFAULT_MESH": "1"} if kill == 0 else {}, **parallel)
            apart = max(float((wanted[k] - got[k]).abs().max()) for k in wanted) if got.keys() == wanted.keys() else 9.0
            test(f"{title}: the weights of the plain model, but for rounding", not wrong and apart < 1e-5, f"{apart}\n{wrong}")
            if parallel == {"shard": 2, "tensor": 2}:
                two_hosts(w, got)
                other_path(w, f"{title}, one killed", "ranks", got, sites, "the optimizer runs on the GPU", 2, **parallel)
            if len(sites) == 2 and FULL:
                other_path(w, "FSDP at two sites", "killed", got, sites, "4 ranks sum over nccl", **parallel)
        local_steps(w, one, pair, four)
    refusals()
    finish()


main()
