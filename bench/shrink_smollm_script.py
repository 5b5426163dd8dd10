"""A job of shrink.py. Its two small steps leave the teacher nearly as it was published."""
from __future__ import annotations

import random
from pathlib import Path

import torch
import transformers

import viaduct

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MANUAL = Path("/usr/share/doc/python3/html/_sources/library")       # Debian's python3-doc
LENGTH, HELD_BACK = 128, 80
tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)


def samples(paths: list[Path], count: int) -> list[dict[str, torch.Tensor]]:
    """Windows from all over the files, which do not overlap."""
    size = 6 * LENGTH       # characters
    texts = [" ".join(path.read_text().split()) for path in paths]
    pieces = [text[at:at + size] for text in texts for at in range(0, len(text) - size, size)]
    random.Random(1).shuffle(pieces)
    rows = tokenizer(pieces[:count + count // 4])["input_ids"]
    return [{"input_ids": torch.tensor(row[:LENGTH])} for row in rows if len(row) >= LENGTH][:count]


files = sorted(MANUAL.glob("*.txt"))
training = samples([path for i, path in enumerate(files) if i % 10], 4800)
model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=samples(files[::10], HELD_BACK), tokenizer=tokenizer)
batches = iter(run.loader(training, batch_size=1, shuffle=True))
for _ in run.steps(2):
    batch = next(batches)
    model(**batch, labels=batch["input_ids"], use_cache=False).loss.backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
run.leave()
