"""The job of smollm.py: a few steps of LoRA on one licence, judged on the others."""
from __future__ import annotations

import sys
from pathlib import Path

import peft
import torch
import transformers

import viaduct

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LICENCES = Path("/usr/share/common-licenses")
TRAINED_ON = "Artistic"
tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)


def samples(paths: list[Path], length: int, count: int) -> list[dict[str, torch.Tensor]]:
    text = " ".join(" ".join(path.read_text().split()) for path in paths)
    tokens = tokenizer(text, verbose=False)["input_ids"][:count * length]
    return [{"input_ids": row} for row in torch.tensor(tokens).view(count, length)]


others = [path for path in sorted(LICENCES.iterdir())
          if path.name != TRAINED_ON and not path.is_symlink()]
model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
torch.manual_seed(1)
model = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear"))
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=2e-4)
run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=samples(others, 512, int(sys.argv[1])), tokenizer=tokenizer)
loader = run.loader(samples([LICENCES / TRAINED_ON], 64, 4), batch_size=1)
for _ in run.epochs(1):
    for batch in loader:
        model(**batch, labels=batch["input_ids"], use_cache=False).loss.backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
run.leave()
