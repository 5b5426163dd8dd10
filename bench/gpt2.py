"""Trains GPT-2 on random tokens, alone or as a worker of a run. bench/gpu.py starts it.

BENCH_GPT2 holds the sizes as JSON. Prints one JSON line with the seconds of each step.
With --try-compile it only tests whether torch.compile works, and says so by its exit code.
"""
import json
import os
import sys
import time
from types import SimpleNamespace

import torch
import torch.nn as nn
import torch.nn.functional as F

SIZE = SimpleNamespace(**json.loads(os.environ["BENCH_GPT2"]))
ON_GPU = SIZE.device == "cuda"


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x):
        q, k, v = (part.unflatten(2, (-1, 64)).transpose(1, 2)
                   for part in self.qkv(self.norm1(x)).chunk(3, dim=2))
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        return x + self.down(F.gelu(self.up(self.norm2(x)), approximate="tanh"))


class GPT2(nn.Module):
    def __init__(self):
        super().__init__()
        self.token = nn.Embedding(SIZE.vocabulary, SIZE.width)
        self.place = nn.Embedding(SIZE.context, SIZE.width)
        self.blocks = nn.Sequential(*(Block(SIZE.width) for _ in range(SIZE.layers)))
        self.norm = nn.LayerNorm(SIZE.width)
        for weight in self.parameters():
            if weight.dim() > 1:
                nn.init.normal_(weight, std=0.02)

    def forward(self, text):
        """Tokens (batch, context + 1) -> the mean loss."""
        x = self.norm(self.blocks(self.token(text[:, :-1]) + self.place.weight))
        return F.cross_entropy(F.linear(x, self.token.weight).flatten(0, 1), text[:, 1:].flatten())


def compiled(function):
    return torch.compile(function, backend="inductor" if ON_GPU else "aot_eager")


def try_compile():
    x = torch.zeros(8, device=SIZE.device, requires_grad=True)
    y = compiled(lambda x: x.cos() * int(torch.compiler.is_compiling()))(x).sum()
    y.backward()
    if not y.item():  # some variables make PyTorch fall back without an error
        sys.exit("torch.compile ran the function without compiling it")


def main():
    torch.manual_seed(1)
    model = GPT2().to(SIZE.device)
    forward = compiled(model) if SIZE.compile else model
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, (0.9, 0.95), fused=ON_GPU)
    tokens = torch.randint(SIZE.vocabulary, (SIZE.steps * SIZE.batch, SIZE.context + 1))
    data, per_step = torch.utils.data.TensorDataset(tokens), SIZE.batch // SIZE.micro_batch

    def loss_of(text):
        with torch.autocast(SIZE.device, torch.bfloat16, enabled=ON_GPU):
            return forward(text.to(SIZE.device, non_blocking=True))

    loss_of(tokens[:SIZE.micro_batch].clone()).backward()  # compiles before the first step
    optimizer.zero_grad()
    run, loader = None, torch.utils.data.DataLoader
    if os.environ.get("VIADUCT_RUN"):
        import viaduct

        run = viaduct.join(model, state={"optimizer": optimizer})
        loader = run.loader
    starts = []
    batches = loader(data, batch_size=SIZE.micro_batch, pin_memory=ON_GPU)
    for _ in run.epochs(1) if run else range(1):
        for i, (text,) in enumerate(batches):
            if i % per_step == 0:
                if ON_GPU:
                    torch.cuda.synchronize()
                starts.append(time.perf_counter())
            (loss_of(text) / per_step).backward()
            if (i + 1) % per_step == 0:
                if run:
                    run.average()
                optimizer.step()
                optimizer.zero_grad()
    assert i + 1 == SIZE.steps * per_step, "both variants must compute the same micro-batches"
    print(json.dumps({"step_s": [b - a for a, b in zip(starts, starts[1:])]}), flush=True)
    if run:
        run.leave()


if __name__ == "__main__":
    if "--try-compile" in sys.argv:
        try_compile()
    else:
        main()
