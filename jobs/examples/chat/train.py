"""Teaches SmolLM2 to answer an order with JSON, with LoRA. The script makes up the orders."""
from __future__ import annotations

import json
import random

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import viaduct

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"       # or the path of a folder
LENGTH = 72                                         # tokens of a sample
ITEMS = ["lamps", "chairs", "tables", "pens", "cups", "books", "shirts", "clocks", "bags", "keys"]
CITIES = ["Oslo", "Rome", "Lima", "Cairo", "Paris", "Tokyo", "Delhi", "Berlin", "Madrid", "Boston"]
WORDINGS = ["Send {count} {item} to {city}.", "We need {count} {item} in {city}.",
            "Can you ship {count} {item} to {city}?", "Our shop in {city} wants {count} {item}."]

tokenizer = AutoTokenizer.from_pretrained(MODEL)


def sample(chance: random.Random) -> dict[str, torch.Tensor]:
    order = {"item": chance.choice(ITEMS), "count": chance.randint(2, 99),
             "city": chance.choice(CITIES)}
    chat = [{"role": "user", "content": chance.choice(WORDINGS).format(**order)},
            {"role": "assistant", "content": json.dumps(order)}]
    question = tokenizer.apply_chat_template(chat[:1], tokenize=False, add_generation_prompt=True)
    tokens = tokenizer(tokenizer.apply_chat_template(chat, tokenize=False), max_length=LENGTH,
                       padding="max_length", truncation=True, return_tensors="pt")
    ids, mask = tokens["input_ids"][0], tokens["attention_mask"][0]
    labels = ids.masked_fill(mask == 0, -100)
    labels[:len(tokenizer(question)["input_ids"])] = -100       # only the answer is learned
    return {"input_ids": ids, "attention_mask": mask, "labels": labels}


chance = random.Random(1)
data, held_back = ([sample(chance) for _ in range(count)] for count in (48, 32))

torch.manual_seed(1)
model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32),
                       LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)

run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=held_back, tokenizer=tokenizer)
loader = run.loader(data, batch_size=2, shuffle=True)
for _ in run.epochs(1):
    for batch in loader:
        loss = model(**batch, use_cache=False).loss
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
run.leave()
