"""Language models of a few thousand parameters that learn to count: `gpt2`, of transformers, or one with a tied embedding. Saves its weights in FILE, its first argument."""
import sys

import torch
import torch.nn.functional as F
from torch import nn

import viaduct

WORDS, LENGTH, WIDTH = 32, 12, 32
HUGGING_FACE = "gpt2" in sys.argv


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.place = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.layer = nn.TransformerEncoderLayer(WIDTH, 2, 64, batch_first=True, norm_first=True)
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        length = words.shape[1]
        later = torch.triu(torch.full((length, length), float("-inf")), 1)
        return self.head(self.layer(self.embed(words) + self.place.weight[:length], src_mask=later))


class Counting(torch.utils.data.Dataset):
    def __init__(self, count: int, first: int) -> None:
        self.count, self.first = count, first

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, i: int):
        text = ((self.first + i) * 7 + torch.arange(LENGTH + 1)) % WORDS
        return {"input_ids": text[:-1], "labels": text[:-1]} if HUGGING_FACE else (text[:-1], text[1:])


torch.set_num_threads(1)
torch.manual_seed(1)
if HUGGING_FACE:
    from transformers import GPT2Config, GPT2LMHeadModel
    model = GPT2LMHeadModel(GPT2Config(vocab_size=WORDS, n_positions=LENGTH, n_embd=WIDTH, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0))
else:
    model = Tied()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
train, test = Counting(320, 0), Counting(64, 1000)

run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=test)
loader = run.loader(train, batch_size=16, shuffle=True)
for _ in run.epochs(4):
    for batch in loader:
        if HUGGING_FACE:
            loss = model(**batch).loss
        else:
            loss = F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())
        loss.backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
torch.save(model.state_dict(), sys.argv[1])
run.leave()
