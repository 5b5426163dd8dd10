"""Trains a small GPT, letter by letter, on the licence texts of a Debian system.

viaduct run spec.yaml     trains over two sites
python3 train.py          trains in one process
"""
import argparse
import math
import os
from pathlib import Path

import torch
import torch.nn as nn
import torch.nn.functional as F

import viaduct

CONTEXT = 64                        # letters that the model sees
WIDTH, LAYERS, HEADS = 128, 4, 4
WARMUP = 60                         # steps
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=1800)
parser.add_argument("--text", default="/usr/share/common-licenses", help="a folder of text files")
args = parser.parse_args()
STEPS = args.steps
if torch.cuda.is_available():
    torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", 0)))
torch.manual_seed(1)


class Text(torch.utils.data.Dataset):
    """A sample: CONTEXT letters, and the next one of each. Two int64 tensors (CONTEXT,)."""

    def __init__(self, folder: str):
        files = sorted({path.resolve() for path in Path(folder).iterdir()})
        text = " ".join(path.read_text(errors="ignore") for path in files)
        text = " ".join(text.split())                   # without indentation and line breaks
        self.letters = sorted(set(text))
        number = {letter: i for i, letter in enumerate(self.letters)}
        self.text = torch.tensor([number[letter] for letter in text])

    def __len__(self) -> int:
        return 4 * (len(self.text) // CONTEXT - 1)      # windows that overlap

    def __getitem__(self, i: int) -> tuple:
        start = i * CONTEXT // 4
        window = self.text[start:start + CONTEXT + 1]
        return window[:-1], window[1:]


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x):
        batch, length, _ = x.shape
        heads = self.qkv(self.norm1(x)).view(batch, length, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).reshape(x.shape))
        return x + self.down(F.gelu(self.up(self.norm2(x))))


class GPT(nn.Module):
    def __init__(self, letters: int):
        super().__init__()
        self.letter, self.place = nn.Embedding(letters, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, letters, bias=False)
        for module in self.modules():
            if isinstance(module, (nn.Linear, nn.Embedding)):
                nn.init.normal_(module.weight, std=0.02)
        self.head.weight = self.letter.weight        # one tensor with two names

    def forward(self, text):
        """(batch, length) -> logits (batch, length, letters)"""
        x = self.letter(text) + self.place.weight[: text.shape[1]]
        return self.head(self.norm(self.blocks(x)))

    @torch.no_grad()
    def write(self, text: list, count: int, temperature: float = 0.6) -> list:
        """Continues `text` by `count` letters."""
        text = list(text)
        for _ in range(count):
            logits = self(torch.tensor([text[-CONTEXT:]], device=DEVICE))[0, -1]
            text.append(int(torch.multinomial(F.softmax(logits / temperature, 0), 1)))
        return text


data = Text(args.text)
model = GPT(len(data.letters)).to(DEVICE)
optimizer = torch.optim.AdamW([
    {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": 0.1},
    {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0.0},
], lr=3e-3, betas=(0.9, 0.95))
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(
    (step + 1) / WARMUP, 0.55 + 0.45 * math.cos(math.pi * step / STEPS)))

run = viaduct.join(model, state={"optimizer": optimizer, "schedule": schedule})
loader = run.loader(data, batch_size=8, shuffle=True)


def forever():
    while True:
        yield from loader


batches = forever()
for step in run.steps(STEPS):
    x, y = next(batches)
    loss = F.cross_entropy(model(x.to(DEVICE)).flatten(0, 1), y.to(DEVICE).flatten())
    loss.backward()
    run.average(loss=loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    if (step + 1) % 100 == 0:
        print(f"step {step + 1} of {STEPS}  loss {loss.item():.3f}", flush=True)
run.leave()

if run.rank == 0:
    for start in ("This License ", "You may ", "The author "):
        known = [data.letters.index(letter) for letter in start if letter in data.letters]
        letters = model.write(known or [0], 200)
        print("---", "".join(data.letters[i] for i in letters), sep="\n")
