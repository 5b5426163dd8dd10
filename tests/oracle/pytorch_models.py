"""Small models and data for the tests of python/viaduct: a second of training each."""
import os

import torch
import torch.nn as nn
import torch.nn.functional as F

SAMPLES, CONTEXT, WORDS = 640, 16, 61
BLOCKS = 2 if os.environ.get("TEST_FULL") else 1


class Text(torch.utils.data.Dataset):
    """Sequences with a rule in them, so that there is something to learn."""

    def __len__(self):
        return SAMPLES

    def __getitem__(self, i):
        at = (torch.arange(CONTEXT + 1) * (i % 7 + 1) + i * i) % WORDS
        return at[:-1], at[1:]


class Pictures(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, i):
        noise = torch.randn(1, 8, 8, generator=torch.Generator().manual_seed(i))
        noise[0, i % 8] += 2
        return noise, i % 8


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.mix = nn.LayerNorm(width), nn.MultiheadAttention(width, 2, batch_first=True)
        self.norm2, self.up, self.down = nn.LayerNorm(width), nn.Linear(width, 2 * width), nn.Linear(2 * width, width)

    def forward(self, x):
        y = self.norm(x)
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1], x.device, x.dtype)
        x = x + self.mix(y, y, y, need_weights=False, attn_mask=mask, is_causal=True)[0]
        return x + self.down(F.gelu(self.up(self.norm2(x))))


class GPT(nn.Module):
    """Tied weights, a frozen table, a counter."""

    def __init__(self, width=24, dropout=0.0):
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, width), nn.Embedding(CONTEXT, width)
        self.blocks, self.drop = nn.ModuleList(Block(width) for _ in range(BLOCKS)), nn.Dropout(dropout)
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, WORDS, bias=False)
        self.head.weight = self.words.weight
        self.places.weight.requires_grad_(False)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, x):
        if self.training:
            self.seen += 1
        h = self.drop(self.words(x) + self.places(torch.arange(x.shape[1], device=x.device)))
        for block in self.blocks:
            h = block(h)
        return self.head(self.norm(h))


class ResNet(nn.Module):
    def __init__(self, width=8):
        super().__init__()
        self.stem, self.norm = nn.Conv2d(1, width, 3, padding=1, bias=False), nn.BatchNorm2d(width, momentum=0.3)
        self.conv, self.norm2 = nn.Conv2d(width, width, 3, padding=1, bias=False), nn.BatchNorm2d(width)
        self.out = nn.Linear(width * 16, 8)

    def forward(self, x):
        x = F.relu(self.norm(self.stem(x)))
        x = F.relu(x + self.norm2(self.conv(x)))
        return self.out(F.avg_pool2d(x, 2).flatten(1))


def hugging_face():
    import transformers
    transformers.set_seed(3)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=WORDS, n_positions=CONTEXT, n_embd=24, n_layer=2, n_head=2, bos_token_id=0,
                                                                eos_token_id=0, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))


def groups(model):
    return [{"params": [p for p in model.parameters() if p.dim() > 1 and p.requires_grad], "weight_decay": 0.1},
            {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0.0, "lr": 3e-3}]
