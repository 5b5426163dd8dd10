"""A small Llama on the sources of residency_job.py, by the Trainer or by Accelerate.

Usage: residency_hf_job.py FOLDER STEPS [WORD...]. A token is a byte.
"""
import json
import os
import sys
from pathlib import Path

import torch
import transformers
from residency_job import hold, hold_export
from torch.utils.data import DataLoader

import viaduct

BATCH, GROUP, RATE, HELD_OUT = 2, 2, 0.1, 5
SITE = os.environ.get("VIADUCT_SITE", "clinic")
collate = transformers.default_data_collator


def llama():
    torch.manual_seed(1)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=128, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, use_cache=False))


def with_lora(model):
    import peft
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))


def tokens(rows):
    """Blanks have no label, so the sources differ in their tokens per sample."""
    return [{"input_ids": list(text.encode()), "text": text,
             "labels": [-100 if each == " " else ord(each) for each in text]} for _, text in rows]


def by_trainer(folder, steps, words, model, data, held_out):
    gates = folder / "gates"

    class Steering(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            hold(gates, state.global_step, SITE)

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, *args, **options):
            ids = inputs["input_ids"]
            text, gate = bytes(ids[0].tolist()).decode(), gates / f"raise-{self.state.global_step}"
            if SITE == "clinic" and gate.exists() and not gate.unlink():
                raise OSError(f"cannot parse {text}")
            if "gather" in words:
                gathered.append(self.accelerator.gather_for_metrics(ids))
            if "keep" in words:
                self.last = ids
            if "callback" in words:
                steering.worst = text
            if "log" in words:
                self.log({"worst": text})
            return super().compute_loss(model, inputs, *args, **options)

    def metrics(found):
        gathered.append(found)      # so that the search of the memory would find it
        hold(gates, f"eval{trainer.state.global_step}", SITE)
        if "quotes" in words:
            return {"worst": bytes(found.inputs[0].tolist()).decode()}
        name = bytes(found.inputs[0].tolist()).decode() if "name" in words else "rows"
        return {name: len(found.label_ids)}

    steering, gathered = Steering(), []
    args = transformers.TrainingArguments(
        str(folder / f"{SITE}-out"), use_cpu=True, disable_tqdm=True, optim="sgd",
        report_to=["tensorboard"] * ("reports" in words),
        per_device_train_batch_size=BATCH, gradient_accumulation_steps=GROUP, learning_rate=RATE,
        lr_scheduler_type="reduce_lr_on_plateau" if "plateau" in words else "constant",
        max_grad_norm=0, logging_steps=1, save_steps=2,
        eval_strategy="steps", eval_steps=2, eval_on_start=True, include_for_metrics=["inputs"],
        metric_for_best_model="patients_los" if "typo" in words else "eval_patients_loss",
        load_best_model_at_end="best" in words, include_num_input_tokens_seen="all",
        dataloader_num_workers=int("worker" in words), num_train_epochs=2,
        max_steps=-1 if "epochs" in words else steps)
    trainer = Trainer(model, args, train_dataset=data, eval_dataset=held_out,
                      compute_metrics=metrics,
                      callbacks=[steering, transformers.EarlyStoppingCallback(100)])
    trainer.class_weights = torch.ones(3)
    viaduct.adapt(trainer)
    if "baseline" in words:
        trainer.evaluate()
    trainer.train()
    return [*trainer.state.log_history, trainer.evaluate(metric_key_prefix="test")]


def by_accelerate(folder, _steps, words, model, data, held_out):
    accelerator = viaduct.Accelerator(cpu=True, gradient_accumulation_steps=GROUP,
                                      log_with=["tensorboard"] if "reports" in words else None,
                                      project_dir=folder / f"{SITE}-out")
    accelerator.init_trackers("runs")
    wrapped, optimizer, loader = accelerator.prepare(
        model, torch.optim.SGD(model.parameters(), RATE),
        DataLoader(data, BATCH, collate_fn=collate))
    accelerator.prepare(DataLoader(held_out["patients" if "divides" in words else "web"]))

    class Kept:
        def state_dict(self):
            return dict(vars(self))

        def load_state_dict(self, state):
            vars(self).update(state)

    kept = Kept()
    accelerator.register_for_checkpointing(kept)
    accelerator.reduce(torch.tensor(1))     # each seal keeps its result
    for epoch in accelerator.epochs(2):
        for i, batch in accelerator.enumerate(loader):
            hold(folder / "gates", (epoch * len(loader) + i) // GROUP, SITE)
            if "gather" in words:
                accelerator.gather_for_metrics(batch["labels"].tolist())
            if "reduce" in words:
                accelerator.reduce(batch["labels"])
            if "keep" in words:
                kept.last = batch
            accelerator.log({"worst": bytes(batch["input_ids"][0].tolist()).decode()
                             if "log" in words else i})
            with accelerator.accumulate(wrapped):
                accelerator.backward(wrapped(batch["input_ids"], labels=batch["input_ids"]).loss)
                optimizer.step()
                optimizer.zero_grad()
        kept.rows = accelerator.reduce(torch.tensor(len(held_out["patients"]))).item()
    return kept.rows


def main(folder, steps, words):
    import datasets  # the test installs it after it has imported this file

    def read(name):
        return tokens(json.loads((folder / f"{SITE}-data/{name}.json").read_text()))

    def patients():
        hold(folder / "gates", "opening", SITE)
        table = datasets.Dataset.from_list(read("patients"))
        return table.to_iterable_dataset(4) if "stream" in words else table

    hold_export(folder / "gates")
    ranks = json.loads((folder / "job.yaml").read_text())["sites"]
    samples = sum(site["ranks"] for site in ranks) * BATCH * GROUP * steps
    data = read("web") if "ignores" in words else viaduct.Sources(
        {"patients": patients, "web": lambda: read("web")}, shuffle="shuffle" in words,
        shareable=["class_weights"], epoch_samples=samples // 2 if "epochs" in words else None)
    held_out = {name: read(name)[-HELD_OUT:] if viaduct.may_read(name) else []
                for name in ("patients", "web")}
    if "evaluates" in words:
        held_out["web"] = data
    model, train = llama(), by_accelerate if "accelerate" in words else by_trainer
    if "lora" in words:
        model = with_lora(model)
    if "unreadable" in words and held_out["patients"]:
        raise ValueError(held_out["patients"][0]["text"])
    logs = train(folder, steps, words, model, data, held_out)
    if os.environ.get("RANK", "0") == "0":
        torch.save([model.state_dict(), logs], folder / f"gates/end-{SITE}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
