"""The program of bench/slow_links.py. It obeys $BENCH_SOCKET, and answers in JSON.

All systems run the loop of `train`. Under Viaduct, the unchanged program is plain DDP.
"""
from __future__ import annotations

import contextlib
import functools
import json
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from typing import Any, NamedTuple

import letters
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

PATIENCE = timedelta(minutes=5)
Json = dict[str, Any]


class Training(NamedTuple):
    model: letters.GPT
    optimizer: torch.optim.Optimizer
    setting: Json
    steps: int


class Loop(NamedTuple):
    site: int
    model: nn.Module
    steps: Iterable[int]
    after_backward: Callable[[], object] = lambda: None


@contextlib.contextmanager
def ddp(training: Training) -> Iterator[Loop]:
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    replica, setting = nn.parallel.DistributedDataParallel(training.model), training.setting
    if setting["system"] == "fp16":
        replica.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if setting["system"] == "PowerSGD":
        # Compresses all tensors, because the others would need a third all_reduce.
        replica.register_comm_hook(powerSGD_hook.PowerSGDState(
            None, setting["rank"], setting["start"], min_compression_rate=0,
            batch_tensors_with_same_shape=True), powerSGD_hook.powerSGD_hook)
    yield Loop(dist.get_rank(), replica, range(training.steps))


@functools.cache
def _manager() -> Any:
    import torchft

    # With init_sync, DiLoCo drops the first round of one site.
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=PATIENCE), min_replica_size=letters.SITES,
        load_state_dict=None, state_dict=None, replica_id=f"site_{os.environ['RIVALS_SITE']}",
        timeout=PATIENCE, quorum_timeout=PATIENCE, use_async_quorum=False, init_sync=False)
    manager.register_state_dict_fn = lambda *_: None    # it would refuse a second training
    return manager


@contextlib.contextmanager
def diloco(training: Training) -> Iterator[Loop]:
    """Ends with the mean of the sites' weights, which Viaduct also gives to an evaluation."""
    from torchft.local_sgd import DiLoCo

    model, setting, manager = training.model, training.setting, _manager()
    count = setting["fragments"]
    fragments = [nn.ModuleList(model.blocks[i::count]) for i in range(count)]
    fragments[0].append(model.letters)
    fragments[-1].append(model.places)
    outer = [torch.optim.SGD(each.parameters(), setting["outer_lr"], setting["momentum"],
                             nesterov=True) for each in fragments]
    manager.load_state_dict({"step": 0, "batches_committed": 0})
    manager.start_quorum()      # connects the sites before the clock starts
    with DiLoCo(manager, fragments, training.optimizer, outer, setting["every"],
                use_bucketization=True, fragment_sync_delay=setting["delay"],
                fragment_update_alpha=setting["own_share"]):
        yield Loop(int(os.environ["RIVALS_SITE"]), model, range(training.steps))
    if manager.current_step() != training.steps // (setting["every"] // count):
        raise RuntimeError("torchft has not committed each exchange")
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    manager.allreduce(weights).wait()
    nn.utils.vector_to_parameters(weights, model.parameters())


@contextlib.contextmanager
def own_loop(training: Training) -> Iterator[Loop]:
    import viaduct

    run = viaduct.join(training.model, state={"optimizer": training.optimizer})
    yield Loop(run.rank, training.model, run.steps(training.steps), run.average)
    run.leave()


def train(given: Json, setting: Json, steps: int) -> Json:
    """Makes that many steps of a new training. Only a whole training has a loss."""
    job = letters.Job(**given)
    model, text = letters.GPT(job), letters.Text(job)
    optimizer = letters.optimizer_of(model, job)
    system = {"torchft": diloco, "own loop": own_loop}.get(setting["system"], ddp)
    with system(Training(model, optimizer, setting, steps)) as loop:
        began, seconds = time.perf_counter(), [0.0]
        for step in loop.steps:
            loop.model(text.batch(step, loop.site)).backward()
            loop.after_backward()
            letters.prepare_step(model, optimizer, job, step)
            optimizer.step()
            optimizer.zero_grad()
            seconds.append(round(time.perf_counter() - began, 4))
    is_judge = steps == job.steps and loop.site == 0
    return {"site": loop.site, "seconds": seconds,
            "loss": text.loss(model.eval()) if is_judge else None}


def main() -> None:
    torch.set_num_threads(1)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as orders:
        orders.connect(os.environ["BENCH_SOCKET"])
        while order := orders.recv(1 << 16):
            orders.send(json.dumps(train(*json.loads(order))).encode())
    if dist.is_initialized():
        dist.destroy_process_group()
    if _manager.cache_info().currsize:
        _manager().shutdown()


if __name__ == "__main__":
    main()
