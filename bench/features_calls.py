"""The parts of features.py that time collectives and steps at two sites, against torchrun."""
from __future__ import annotations

import contextlib
import functools
import subprocess

from features_table import SCALES, Cost, Job, Table

USUAL_BYTES, TURN_BYTES = 2_617_232, 53_000_000
LARGE = ("all_reduce", "all_reduce bf16", "reduce", "broadcast", "all_gather",
         "all_gather_into_tensor", "reduce_scatter_tensor", "gather", "scatter",
         "all_to_all_single", "send and recv", "all_gather_object")
SMALL = "all_reduce", "broadcast", "all_gather", "send and recv", "barrier"
SMALL_CALLS, USUAL_TENSORS, TURN_TENSORS = 60, 100, 2000
BETWEEN = {"DDP step, int8": {"codec": "int8"},
           "DDP local step, int4": {"mode": "local", "every": 4, "growth": 0, "codec": "int4"}}


def _pair(stack: contextlib.ExitStack, table: Table) -> Job:
    job = stack.enter_context(Job(None))
    job.site_ranks = job.size = 2 * table.given.ranks
    return job


def _viaduct(job: Job, **keys: object) -> Job:
    job.viaduct(0, None, sites=[{"name": name, "via": "local", "ranks": job.size // 2, "threads": 1,
                                 "ps_shards": 1} for name in "ab"], **keys)
    return job


def _baselines(stack: contextlib.ExitStack, table: Table) -> dict[str, Job]:
    jobs = {"torchrun": _pair(stack, table)}
    jobs["torchrun"].torchrun(0)
    if table.given.release:
        job = jobs["the other build"] = _pair(stack, table)
        job.command = table.given.release.resolve() / "viaduct"
        _viaduct(job)
    return jobs


def _cipher_s_per_byte() -> float:
    """Returns the CPU time with which both sites encrypt and decrypt, in full records of TLS."""
    said = subprocess.run(["openssl", "speed", "-mr", "-seconds", "1", "-bytes", "16384", "-evp",
                           "aes-128-gcm"], capture_output=True, text=True, check=True).stdout
    return 4 / float(said.rpartition(":")[2])


def _compare(table: Table, feature: str, size: str, turns: int, ours: Job, jobs: dict[str, Job],
             count: int, *order: object, summed_bytes: int = 0) -> None:
    """order: prepares what a turn repeats `count` times. summed_bytes: adds a baseline."""
    def turn(job: Job) -> Cost:
        return job.cost(lambda: job.ask("repeat", count), count)

    def with_cipher() -> Cost:
        wall_s, cpu_s = turn(jobs["torchrun"])
        return Cost(wall_s, (cpu_s or 0) + summed_bytes * _cipher_s_per_byte())

    if not table.wants(feature):
        return
    for job in ours, *jobs.values():
        job.ask(*order)
        job.ask("repeat", min(count, 4))
    table.compare(feature, size, turns, functools.partial(turn, ours), {
        **({"torchrun, CPU + cipher": with_cipher} if summed_bytes else {}),
        **{name: functools.partial(turn, job) for name, job in jobs.items()}})


def calls(table: Table) -> None:
    with contextlib.ExitStack() as stack:
        ours, jobs = _viaduct(_pair(stack, table)), _baselines(stack, table)
        for name in SMALL:
            _compare(table, f"small {name}", "", 5, ours, jobs, SMALL_CALLS, "call", name, 16)
        for name in LARGE:
            for size_bytes in (USUAL_BYTES * scale for scale in SCALES):
                is_bucket = name == "all_reduce" and size_bytes > USUAL_BYTES
                _compare(table, name, f"{size_bytes / 1e6:.1f} MB", 3, ours, jobs,
                         TURN_BYTES // size_bytes, "call", name, size_bytes,
                         summed_bytes=size_bytes * is_bucket)


def tensors(table: Table) -> None:
    def steps(feature: str, job: Job, kind: str, turns: int, share: float = 1) -> None:
        for count in (USUAL_TENSORS * scale for scale in SCALES):
            _compare(table, feature, f"{count} tensors", turns, job, jobs,
                     max(round(TURN_TENSORS / count * share), 1), kind, count)

    with contextlib.ExitStack() as stack:
        ours, jobs = _viaduct(_pair(stack, table)), _baselines(stack, table)
        steps("DDP step", ours, "ddp", 7)
        steps("DDP step without layers", ours, "ddp_without_layers", 7)
        steps("FSDP2 step", ours, "fsdp", 3, share=0.3)
        steps("step with a sum per tensor", ours, "by_hand", 2, share=0.1)
        for feature, between in BETWEEN.items():
            if table.wants(feature):
                with contextlib.ExitStack() as inner:
                    steps(feature, _viaduct(_pair(inner, table), sync={"between": between}),
                          "ddp", 3, share=2)      # whole rounds
