"""Scripts whose export has a fault, or none: trial_job.py own|trainer|accelerate|lightning WORD."""
import os
import subprocess
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

import viaduct

KIND, WORD = sys.argv[1:]
HELD_OUT = 6


def own():
    model = torch.nn.Linear(4, 3 if WORD == "wider" else 2)
    data = TensorDataset(torch.randn(8, 4), torch.arange(8) % 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = viaduct.join(model, state={"optimizer": optimizer})
    if WORD == "late-file":
        Path("made").touch() if run.world_size > 1 else max(Path().glob("made"))
    with open("starts", "a") as starts:
        print(run.world_size, file=starts)
    if WORD == "large":
        from viaduct.compress import trial
        trial.PARAMETERS_MAX = 1
        model.register_forward_hook(lambda *_: os._exit(9))
    if WORD == "sleeps":
        subprocess.run(["sh", "-c", 'echo $$ $WANDB_MODE > "$TOLD"; exec sleep 300'], check=True)
    run.export(eval=data, metric=(lambda _, batch: model(batch[0])[:, 0]) if WORD == "blind"
               else None)
    loader = run.loader(data, batch_size=4)
    for _ in run.epochs(2 if WORD == "longer" else 1):
        for x, y in loader:
            F.cross_entropy(model(x / 2 if WORD == "scaled" else x), y).backward()
            run.average()
            optimizer.step()
            optimizer.zero_grad()
    run.leave()


def language():
    import tokenizers
    import transformers
    words = transformers.PreTrainedTokenizerFast(pad_token="p", tokenizer_object=(
        tokenizers.Tokenizer(tokenizers.models.WordLevel(dict(zip("pabc", range(4))), "p"))))
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(
        vocab_size=4, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0))
    rows = [{"input_ids": [1 + (i + k) % 3 for k in range(5)]} for i in range(8)]
    return model, words, rows, transformers.DataCollatorForLanguageModeling(words, mlm=False)


def trainer():
    import transformers
    model, words, rows, collate = language()
    held_out = [*rows, {"input_ids": [9, 9]}] if WORD == "unfit" else [
        {**row, "text": "an unused column"} for row in rows[:HELD_OUT]]
    args = transformers.TrainingArguments("out", max_steps=1, save_strategy="no", report_to=[],
                                          use_cpu=True)
    viaduct.adapt(transformers.Trainer(model, args, collate, rows, {"held": held_out},
                                       processing_class=words)).train()


def accelerate():
    model, _, rows, collate = language()
    accelerator = viaduct.Accelerator(cpu=True)
    model, optimizer, loader, _ = accelerator.prepare(
        model, torch.optim.SGD(model.parameters(), 0.1),
        *(DataLoader(each, 4, collate_fn=collate) for each in (rows, rows[:HELD_OUT])))
    for _ in accelerator.epochs(1):
        for batch in loader:
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()


def lightning():
    import lightning.pytorch as pl
    model, words, rows, collate = language()

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.tokenizer = model, words

        def training_step(self, batch):
            return self.model(**batch).loss

        def validation_step(self, batch):
            self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    pl.Trainer(strategy=viaduct.LightningStrategy(), max_epochs=1, accelerator="cpu", logger=False,
               enable_checkpointing=False, num_sanity_val_steps=0).fit(
        Module(), *(DataLoader(each, 4, collate_fn=collate) for each in (rows, rows[:HELD_OUT])))


torch.manual_seed(0)
globals()[KIND]()
