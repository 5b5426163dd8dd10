"""Times how much of the staging the backward pass of GPT-2 hides. bench/gpu.py starts it in a run.

Even steps make no drafts, and time the backward pass and the staging apart. Odd steps are as in any
script. Prints one JSON line per pair of steps, as tests/gpu/staging_bench.c does.
"""
import json
import sys
import time
from pathlib import Path

import torch
from gpt2 import GPT2, ON_GPU, SIZE

import viaduct
from viaduct import gpu, library

clock = {}


def mark(name):
    if ON_GPU:
        torch.cuda.synchronize()
    clock[name] = time.perf_counter()


def instrument(run):
    put, contribute, wants = gpu.Exchange.put, library.Rank.contribute, library.Rank.wants_drafts
    times = {}

    def timed_put(exchange, lane):
        if run.step % 2 == 0:
            mark("computed")
        put(exchange, lane)

    def timed_contribute(rank, totals):
        assert wants(rank), "the library takes no drafts"
        contribute(rank, totals)
        mark("staged")
        if run.step % 2 == 0:
            times.update(backward_s=clock["computed"] - clock["began"],
                         staging_s=clock["staged"] - clock["computed"])
        else:
            print(json.dumps(dict(times, both_s=clock["staged"] - clock["began"])), flush=True)

    gpu.Exchange.put, library.Rank.contribute = timed_put, timed_contribute
    library.Rank.wants_drafts = lambda _rank: run.step % 2 == 1


def main():
    if not ON_GPU:      # a rehearsal
        sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/oracle"))
        import fake_gpu

        fake_gpu.with_driver()
    torch.manual_seed(1)
    model = GPT2().to(SIZE.device)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    tokens = torch.randint(SIZE.vocabulary, (SIZE.steps * SIZE.micro_batch, SIZE.context + 1))
    run = viaduct.join(model, optimizer, samples=len(tokens))
    instrument(run)
    for text in run.loader(tokens, batch_size=SIZE.micro_batch):
        with torch.autocast(SIZE.device, torch.bfloat16, enabled=ON_GPU):
            loss = model(text.to(SIZE.device))
        mark("began")
        loss.backward()
        optimizer.step()
    run.leave()


main()
