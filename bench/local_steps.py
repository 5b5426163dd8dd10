"""What local steps between two sites cost in loss, and what they save in bytes.

One process simulates the sites. They train a small GPT on a dictionary, letter by letter, with
AdamW. One pair of sites is synchronous. Each other pair follows a rule: its sites train by
themselves for a round, and then exchange what changed, as local steps do in a run. All
pairs see the same samples in the same order. The loss is that of text on which nobody trained.

A rule is [D:]H[/FIRST/SECOND[/RATE/MOMENTUM]]. Rounds have H steps. With D they grow: a round that
begins after s steps has s/D steps, at least 1 and at most H. FIRST and SECOND are the codecs of
Adam's moments: int1 (signs, as Viaduct sends them), int2, int4, int8 or none. SECOND may also be
"factored": then only the means of each matrix's rows and columns travel. RATE and MOMENTUM are those
of the outer optimizer in rounds of 10 steps and more. Shorter rounds always have 0.9 and 0.3.

It needs PyTorch and a text. On Debian: apt-get install dict-gcide
"""
import argparse
import gzip
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Iterator, List, Tuple

import torch
import torch.nn.functional as F

SITES, BATCH, CONTEXT, HEADS = 2, 8, 32, 4      # BATCH: samples of a step, over both sites
WARMUP, CLIP, DECAY = 60, 1.0, 0.1
BETA1, BETA2, EPS = 0.9, 0.95, 1e-8
SMALLEST = 1e-16            # of second moments: their logarithm travels
LEAST = (1 - BETA2) * (1 - BETA1 ** 2 / BETA2) / (1 - BETA1) ** 2   # least_square() of local.py
CODECS = {"int8": (128, 127), "int4": (64, 7)}  # encoding.h: values per scale, largest integer
BYTES = {"none": 4, "int8": 1 + 2 / 128, "int4": 1 / 2 + 2 / 64, "int2": 1 / 4 + 2 / 64,
         "int1": 1 / 8 + 2 / 64,
         "factored": 0}     # per value; the means are few
OUTER, SHORT = (0.7, 0.6), 10   # outer optimizer; that of rounds below SHORT steps:
OUTER_SHORT = (0.9, 0.3)
HELD_BACK = 768             # samples of the evaluation


class Text:
    """Letters as numbers. Nobody trains on the last 5 %."""

    def __init__(self, path: Path) -> None:
        with (gzip.open if path.suffix in (".dz", ".gz") else open)(path, "rb") as file:
            data = file.read(9_000_000)
        letters = bytes(sorted(set(data)))
        numbers = data.translate(bytes.maketrans(letters, bytes(range(len(letters)))))
        self.text = torch.frombuffer(bytearray(numbers), dtype=torch.uint8)
        self.letters, self.end = len(letters), len(data) * 19 // 20

    def samples(self, count: int, seed: int, held_back: bool = False) -> torch.Tensor:
        """(count, CONTEXT + 1) from random places"""
        first, end = (self.end, len(self.text)) if held_back else (0, self.end)
        places = torch.randint(first, end - CONTEXT, (count, 1),
                               generator=torch.Generator().manual_seed(seed))
        return self.text[places + torch.arange(CONTEXT + 1)].long()


class GPT:
    """Computes many models of one shape at once. Weights are a tensor (models, parameters)."""

    def __init__(self, letters: int, width: int, layers: int) -> None:
        self.letters, self.width = letters, width
        self.shapes = [(letters, width), (CONTEXT, width)] + layers * [
            (width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
        self.sizes = [math.prod(shape) for shape in self.shapes]

    def new(self, seed: int) -> torch.Tensor:
        return 0.02 * torch.randn(1, sum(self.sizes), generator=torch.Generator().manual_seed(seed))

    def losses(self, weights: torch.Tensor, text: torch.Tensor) -> torch.Tensor:
        """text (models, samples, CONTEXT + 1) -> mean loss of each model"""
        models, samples = text.shape[:2]
        letter, place, *blocks = (part.unflatten(1, shape) for part, shape in
                                  zip(weights.split(self.sizes, 1), self.shapes))
        rows = text[:, :, :-1] + self.letters * torch.arange(models)[:, None, None]
        x = (F.embedding(rows, letter.flatten(0, 1)) + place[:, None]).flatten(1, 2)
        for qkv, out, up, down in zip(*(blocks[i::4] for i in range(4))):
            heads = (self._norm(x) @ qkv).view(models * samples, CONTEXT, 3, HEADS, -1)
            mixed = F.scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4), is_causal=True)
            x = x + mixed.transpose(1, 2).reshape(x.shape) @ out
            x = x + F.gelu(self._norm(x) @ up) @ down
        logits = self._norm(x) @ letter.transpose(1, 2)
        return F.cross_entropy(logits.flatten(0, 1), text[:, :, 1:].flatten(),
                               reduction="none").view(models, -1).mean(1)

    def factored(self, second: torch.Tensor) -> torch.Tensor:
        """Of each matrix what the means of its rows and columns give."""
        matrices = (part.view(shape) for part, shape in zip(second.split(self.sizes), self.shapes))
        return torch.cat([(m.mean(1, keepdim=True) * m.mean(0) / m.mean().clamp(min=1e-30)
                           ).flatten() for m in matrices])

    def _norm(self, x: torch.Tensor) -> torch.Tensor:
        return F.layer_norm(x, (self.width,))


@dataclass
class Sites:
    """Each row of a tensor belongs to one site, and the sites of a pair follow each other."""
    weights: torch.Tensor
    first: torch.Tensor         # Adam's moments
    second: torch.Tensor

    def rows(self, start: int, end: int) -> "Sites":
        return Sites(*(t[start:end] for t in (self.weights, self.first, self.second)))

    def copies(self, count: int) -> "Sites":
        return Sites(*(t.repeat(count, 1) for t in (self.weights, self.first, self.second)))

    def adam(self, gradient: torch.Tensor, count: int, rate: float) -> None:
        """count: the number of this step, from 1"""
        gradient = gradient * (CLIP / (gradient.norm(dim=1, keepdim=True) + 1e-6)).clamp(max=1)
        self.first.lerp_(gradient, 1 - BETA1)
        self.second.mul_(BETA2).addcmul_(gradient, gradient, value=1 - BETA2)
        root = (self.second / (1 - BETA2 ** count)).sqrt_().add_(EPS)
        self.weights.mul_(1 - rate * DECAY)
        self.weights.addcdiv_(self.first, root, value=-rate / (1 - BETA1 ** count))


def encoded(values: torch.Tensor, codec: str) -> torch.Tensor:
    """What the servers decode. Each row is the contribution of a site."""
    if codec == "none":
        return values
    group, largest = CODECS.get(codec, (64, 0))
    groups = F.pad(values, (0, -values.shape[1] % group)).unflatten(1, (-1, group))
    sizes = groups.abs()
    scale = (sizes.amax(2, keepdim=True) / largest if largest       # int1: the mean
             else sizes.mean(2, keepdim=True) if codec == "int1"
             else sizes.square().mean(2, keepdim=True).sqrt())
    scale = ((scale.view(torch.int32) + 0xffff) >> 16 << 16).view(torch.float32)    # a bfloat16
    scaled = sizes / scale.clamp(min=1e-30)
    integers = (scaled.add(0.5).floor() if largest
                else torch.ones_like(scaled) if codec == "int1"
                else scaled.floor().clamp(max=1) + 0.5)
    return (integers.copysign(groups) * scale).flatten(1)[:, :values.shape[1]]


class Pair:
    """What the servers hold for two sites that follow a rule."""

    def __init__(self, rule: str, gpt: GPT, sites: Sites, step: int, options: argparse.Namespace
                 ) -> None:
        lengths, *more = rule.split("/")
        self.growth, self.longest = (int(n) for n in ("0:" + lengths).split(":")[-2:])
        self.codecs = more[:2] or ["none" if options.codec == "none" else "int1"] * 2
        self.outer = tuple(map(float, more[2:])) or OUTER
        self.bytes = 2 * sum(BYTES[codec] for codec in (options.codec, *self.codecs))
        self.gpt, self.sites, self.options = gpt, sites, options
        self.weights, self.first = sites.weights[0].clone(), sites.first[0].clone()
        self.log_second = self._log(sites.second[0])
        self.momentum = torch.zeros_like(self.weights)
        self.rounds, self.start, self.end = 0, step, self._end_of_round(step)

    def _end_of_round(self, step: int) -> int:
        steps = max(1, step // self.growth) if self.growth else self.longest
        return min(step + min(steps, self.longest), self.options.steps)

    @staticmethod
    def _log(second: torch.Tensor) -> torch.Tensor:
        return (second / SMALLEST).clamp(min=1).log()

    def exchange(self, step: int) -> None:
        """After so many steps, if the round ends."""
        if step < self.end:
            return
        sites = self.sites
        rate, momentum = self.outer if step - self.start >= SHORT else OUTER_SHORT
        change = encoded(self.weights - sites.weights, self.options.codec).mean(0)
        self.momentum = momentum * self.momentum + change
        self.weights = self.weights - rate * (change + momentum * self.momentum)
        self.first = self.first + encoded(sites.first - self.first, self.codecs[0]).mean(0)
        if self.codecs[1] == "factored":
            self.log_second = self._log(self.gpt.factored(sites.second.mean(0)))
        else:
            self.log_second = self.log_second + encoded(
                self._log(sites.second) - self.log_second, self.codecs[1]).mean(0)
        sites.weights[:], sites.first[:] = self.weights, self.first
        sites.second[:] = torch.maximum(self.log_second.exp() * SMALLEST,
                                        self.first.square() * LEAST)
        self.rounds, self.start, self.end = self.rounds + 1, step, self._end_of_round(step)


def train(gpt: GPT, text: Text, sites: Sites, pairs: List[Pair], seed: int, steps: range,
          options: argparse.Namespace) -> None:
    """The first pair of sites is synchronous; `pairs` has the others."""
    for step in steps:
        batch = text.samples(BATCH, (seed << 32) + step).unflatten(0, (SITES, -1))
        weights = sites.weights.detach().requires_grad_()
        losses = gpt.losses(weights, batch.repeat(len(weights) // SITES, 1, 1))
        gradient, = torch.autograd.grad(losses.sum(), weights)
        gradient[:SITES] = gradient[:SITES].mean(0)
        rate = options.rate * min((step + 1) / WARMUP, 0.55 + 0.45 * math.cos(
            math.pi * step / options.steps))
        sites.adam(gradient, step + 1, rate)
        for pair in pairs:
            pair.exchange(step + 1)


def compare(gpt: GPT, text: Text, seed: int, options: argparse.Namespace
            ) -> Iterator[Tuple[int, List[Tuple[float, int, float]]]]:
    """After so many steps: loss, rounds, and bytes per parameter, of synchronous training and then
    of each rule. What a rule has is that of its last exchange."""
    new = gpt.new(seed)
    sites = Sites(new, torch.zeros_like(new), torch.zeros_like(new)).copies(SITES)
    train(gpt, text, sites, [], seed, range(options.start), options)
    sites = sites.copies(1 + len(options.rules))
    pairs = [Pair(rule, gpt, sites.rows(SITES * i, SITES * (i + 1)), options.start, options)
             for i, rule in enumerate(options.rules, 1)]
    held_back = text.samples(HELD_BACK, 0, held_back=True)
    step = options.start
    while step < options.steps:
        end = min(step + options.tell, options.steps)
        train(gpt, text, sites, pairs, seed, range(step, end), options)
        step = end
        with torch.no_grad():
            yield step, [(gpt.losses(weights[None], held_back[None]).item(), rounds, rounds * size)
                         for weights, rounds, size in [
                             (sites.weights[0], step - options.start, 2 * BYTES["none"]),
                             *((p.weights, p.rounds, p.bytes) for p in pairs)]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rules", nargs="*", metavar="RULE", default=["16:50"])
    parser.add_argument("--text", type=Path, default="/usr/share/dictd/gcide.dict.dz")
    parser.add_argument("--steps", type=int, default=3000, help="of the whole training")
    parser.add_argument("--start", type=int, default=0, help="steps that are synchronous for all")
    parser.add_argument("--tell", type=int, default=1 << 30,
                        help="steps between two lines; default: one line, at the end")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--codec", choices=["none", *CODECS], default="int4")
    parser.add_argument("--rate", type=float, default=1.5e-3, help="of AdamW")
    parser.add_argument("--width", type=int, default=160)
    parser.add_argument("--layers", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    text = Text(options.text)
    gpt = GPT(text.letters, options.width, options.layers)
    print(f"{sum(gpt.sizes)} parameters, {options.steps - options.start} steps after "
          f"{options.start}. Bytes: per parameter, between the sites, in both directions\n\n"
          "| seed | steps | rule | loss | above synchronous | rounds | bytes | times fewer |\n"
          "| --- | --- | --- | --- | --- | --- | --- | --- |", flush=True)
    for seed in options.seeds:
        for step, ((base, steps, most), *found) in compare(gpt, text, seed, options):
            print(f"| {seed} | {step} | synchronous | {base:.4f} | | {steps} | {most:.0f} | |")
            for rule, (loss, rounds, sent) in zip(options.rules, found):
                print(f"| {seed} | {step} | {rule} | {loss:.4f} | {100 * (loss / base - 1):+.2f} % "
                      f"| {rounds} | {sent:.0f} | {most / sent:.0f} |", flush=True)


if __name__ == "__main__":
    main()
