"""What all compared systems train, and how a trainer tells what it did.

Environment: RIVALS_LOG, a folder; RIVALS_SITE, 0 or 1."""

import hashlib
import json
import os
import time
from pathlib import Path

import torch
import torch.nn as nn
import torch.nn.functional as F

CONTEXT, WIDTH, LAYERS, HEADS = 64, 256, 4, 4
BATCH = 16  # samples of one step, over both sites
SITES = 2
STEPS = int(os.environ.get("RIVALS_STEPS", 60))
SITE = int(os.environ.get("RIVALS_SITE", 0))
HELD_BACK, JUDGED = 0.05, 256  # share of the text; windows of it that the final weights are given


class GPT(nn.Module):
    """3.2 million parameters; bytes (batch, length) -> logits (batch, length, 256)."""

    def __init__(self, width=WIDTH, layers=LAYERS):
        super().__init__()
        self.letter, self.place = nn.Embedding(256, width), nn.Embedding(CONTEXT, width)
        layer = nn.TransformerEncoderLayer(
            width, HEADS, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, 256, bias=False)
        self.register_buffer(
            "mask", torch.full((CONTEXT, CONTEXT), -torch.inf).triu(1), persistent=False
        )

    def forward(self, text):
        x = self.letter(text) + self.place.weight
        return self.head(self.blocks(x, mask=self.mask))


class Text(torch.utils.data.Dataset):
    """Windows of the licence texts of a Debian system: CONTEXT bytes, and the byte behind each.

    held_back: of the end of the text, which nobody trains on."""

    def __init__(self, held_back=False):
        files = sorted({path.resolve() for path in Path("/usr/share/common-licenses").iterdir()})
        text = bytearray(b"".join(path.read_bytes() for path in files))
        end = round(len(text) * (1 - HELD_BACK))
        text = text[end:] if held_back else text[:end]
        self.text = torch.frombuffer(text, dtype=torch.uint8).long()

    def __len__(self):
        return len(self.text) - CONTEXT

    def __getitem__(self, i):
        return self.text[i : i + CONTEXT], self.text[i + 1 : i + CONTEXT + 1]


def setup():
    """Model and data, the same in every process."""
    torch.set_num_threads(1)
    torch.manual_seed(1)
    return GPT(), Text()


def optimizer(parameters):
    return torch.optim.AdamW(parameters, lr=1e-3, weight_decay=0.1)


def share(data, step, site=SITE, sites=SITES):
    """A site's samples of `step` (from 0). They depend on the step alone: restarts lose none."""
    chosen = torch.randint(len(data), (BATCH,), generator=torch.Generator().manual_seed(step))
    return torch.utils.data.default_collate([data[i] for i in chosen[site::sites].tolist()])


def loss_of(model, x, y):
    return F.cross_entropy(model(x).flatten(0, 1), y.flatten())


def tell(steps, loss=None):
    """This site has weights that `steps` steps made."""
    told = {"time": time.time(), "steps": steps, "loss": loss, "process": os.getpid()}
    with open(Path(os.environ["RIVALS_LOG"], f"steps-{SITE}.jsonl"), "a") as file:
        file.write(json.dumps(told) + "\n")


@torch.no_grad()
def judge(model):
    """The loss of text that nobody has trained on."""
    text = Text(held_back=True)
    chosen = torch.linspace(0, len(text) - 1, JUDGED).long().tolist()
    return loss_of(model, *torch.utils.data.default_collate([text[i] for i in chosen])).item()


def finish(model):
    """The final weights: their loss, and their hash, which says that this site is done."""
    Path(os.environ["RIVALS_LOG"], f"loss-{SITE}").write_text(str(judge(model)))
    digest = hashlib.sha256()
    for name, value in sorted(model.state_dict().items()):
        digest.update(name.encode() + value.detach().contiguous().numpy().tobytes())
    Path(os.environ["RIVALS_LOG"], f"weights-{SITE}").write_text(digest.hexdigest())


def finished(*sites):
    """These sites have final weights; without arguments: this one."""
    folder = Path(os.environ["RIVALS_LOG"])
    return all((folder / f"weights-{site}").exists() for site in sites or (SITE,))
