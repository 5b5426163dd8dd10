"""Teaches a pretrained language model the packages of this Debian system, with LoRA.

viaduct run spec.yaml     trains over two sites
python3 train.py          trains in one process
"""
import re
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import viaduct

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"       # or the path of a folder
LENGTH = 48                                         # tokens of a sample

tokenizer = AutoTokenizer.from_pretrained(MODEL)
model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
torch.manual_seed(1)
model = get_peft_model(model, LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM",
                                         target_modules="all-linear"))


def ask(package: str, answer: str = "") -> str:
    return f"Debian package: {package}\nDescription: {answer}"


packages = re.findall(r"^Package: (\S+)\n(?:.+\n)*?Description: (.+)$",
                      Path("/var/lib/dpkg/status").read_text(errors="replace"), re.MULTILINE)
data = [tokenizer(ask(name, text) + tokenizer.eos_token, max_length=LENGTH, truncation=True,
                  padding="max_length", return_tensors="pt") for name, text in packages]
data = [{key: value[0] for key, value in sample.items()} for sample in data]
for sample in data:
    sample["labels"] = sample["input_ids"].masked_fill(sample["attention_mask"] == 0, -100)

arguments = TrainingArguments(
    output_dir="out", num_train_epochs=2, per_device_train_batch_size=8, learning_rate=5e-4,
    logging_steps=10, save_strategy="no", report_to=[], use_cpu=not torch.cuda.is_available())
trainer = viaduct.adapt(Trainer(model, arguments, train_dataset=data))
trainer.train()

if trainer.is_world_process_zero():
    model.eval()
    for package in ("libpython3-dev", "bash-doc"):
        prompt = tokenizer(ask(package), return_tensors="pt").to(model.device)
        written = model.generate(**prompt, max_new_tokens=24, do_sample=False,
                                 pad_token_id=tokenizer.eos_token_id)
        print(tokenizer.decode(written[0], skip_special_tokens=True))
