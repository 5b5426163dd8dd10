"""Trains a small GPT-2 with the Trainer of Hugging Face. Downloads nothing.

viaduct run spec.yaml     trains over two sites
python3 train.py          trains in one process
"""
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

import viaduct

CONTEXT = 64

set_seed(1)
files = sorted({path.resolve() for path in Path("/usr/share/common-licenses").iterdir()})
text = b"".join(path.read_bytes() for path in files)
tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).long()     # a token is a byte
data = [{"input_ids": window, "labels": window} for window in tokens.split(CONTEXT)[:-1]]

model = GPT2LMHeadModel(GPT2Config(vocab_size=256, n_positions=CONTEXT, n_embd=128, n_layer=4,
                                   n_head=4, bos_token_id=0, eos_token_id=0))
arguments = TrainingArguments(
    output_dir="out", max_steps=200, per_device_train_batch_size=8, learning_rate=1e-3,
    warmup_steps=20, logging_steps=20, save_strategy="no", report_to=[],
    use_cpu=not torch.cuda.is_available())
trainer = viaduct.adapt(Trainer(model, arguments, train_dataset=data))
trainer.train()

prompt = torch.tensor([list(b"This License ")], device=model.device)
written = model.generate(prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=50,
                         do_sample=True, temperature=0.7, pad_token_id=0)
print(bytes(written[0].tolist()).decode(errors="replace"))
