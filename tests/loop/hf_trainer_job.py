"""usage: hf_trainer_job.py FOLDER OPTIONS. With the option "plain" it is without Viaduct."""
import torch
import transformers
from hf_faults import FOLDER, ME, OPTIONS, fault, give_scaler, tell

KIND = OPTIONS["kind"]
torch.manual_seed(0)
X = torch.randint(3, 20, (100, 8))


class Watcher(transformers.TrainerCallback):
    """Has state of its own, which it does not declare."""

    def __init__(self):
        self.steps, self.epochs = [], 0

    def on_epoch_begin(self, args, state, control, **_):
        self.epochs += 1

    def on_optimizer_step(self, args, state, control, **_):
        self.steps.append(state.global_step)
        fault("step", state.global_step)

    def on_substep_end(self, args, state, control, **_):
        fault("substep", state.global_step)

    def on_prediction_step(self, args, state, control, **_):
        fault("evaluation", state.global_step)

    def on_save(self, args, state, control, **_):
        fault("save", state.global_step)

    def on_train_end(self, args, state, control, **_):
        fault("end", 0)


class Rows(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def llama():
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=20, hidden_size=8, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, attention_dropout=0.1, pad_token_id=0, bos_token_id=1,
        eos_token_id=2))


def padded(rows):
    ids = torch.nn.utils.rnn.pad_sequence([row["input_ids"] for row in rows], batch_first=True)
    return {"input_ids": ids, "attention_mask": ids > 0, "labels": ids.masked_fill(ids == 0, -100)}


def pairs(rows):
    return datasets.Dataset.from_list([
        {name: "".join(map(chr, part.tolist()))
         for name, part in zip(("prompt", "chosen", "rejected"), row.split(3))} for row in rows])


watcher = Watcher()
settings = {
    "output_dir": str(FOLDER / (f"out-{ME[0]}" if OPTIONS.get("apart") else "out")),
    "use_cpu": True, "seed": 7,
    "per_device_train_batch_size": 4, "per_device_eval_batch_size": 4, "learning_rate": 0.01,
    "num_train_epochs": 2, "gradient_accumulation_steps": 2, "max_grad_norm": 0.3,
    "logging_steps": 3, "save_strategy": "no", "disable_tqdm": True, "report_to": [],
    "adam_epsilon": 1e-4, **OPTIONS.get("arguments", {})}
texts = [{"input_ids": row[:3 + i % 6]} for i, row in enumerate(X)]
if KIND == "classifier":
    rows = [{"input_ids": row, "labels": (row[1] > 10).long()} for row in X]
    model = transformers.BertForSequenceClassification(transformers.BertConfig(
        vocab_size=20, hidden_size=8, num_hidden_layers=1, num_attention_heads=2,
        intermediate_size=16, max_position_embeddings=8))
    trainer = transformers.Trainer(
        model, transformers.TrainingArguments(**settings), train_dataset=rows[:53],
        eval_dataset=rows[81:], callbacks=[watcher, transformers.EarlyStoppingCallback(3, 10.0)],
        compute_metrics=lambda found: {
            "count": len(found.label_ids),
            "accuracy": (found.predictions.argmax(1) == found.label_ids).mean()})
elif KIND in ("sft", "dpo"):
    import datasets
    import peft
    import tokenizers
    import trl
    vocabulary = {chr(i): i for i in range(20)}
    letters = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "\0"))
    letters.pre_tokenizer = tokenizers.pre_tokenizers.Split(tokenizers.Regex("."), "isolated")
    common = {
        "processing_class": transformers.PreTrainedTokenizerFast(
            tokenizer_object=letters, pad_token="\0", eos_token="\2"),
        "peft_config": peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM"),
        "callbacks": [watcher]}
    if KIND == "sft":
        trainer = trl.SFTTrainer(
            llama(), trl.SFTConfig(**settings, packing=True, max_length=8, bf16=False),
            train_dataset=datasets.Dataset.from_dict(
                {"input_ids": [row["input_ids"].tolist() for row in texts]}), **common)
    else:
        trainer = trl.DPOTrainer(
            llama(), args=trl.DPOConfig(**settings, precompute_ref_log_probs=True, bf16=False),
            train_dataset=pairs(X[:16]), **common)
else:
    rows, tests = texts[:53], texts[81:]
    if KIND == "stream":
        rows, tests = (Rows([{"input_ids": row} for row in part]) for part in (X[:40], X[84:]))
    if KIND == "shards":
        import datasets
        rows = datasets.Dataset.from_dict({"input_ids": X[:53].tolist()}).to_iterable_dataset(4)
        rows = rows.with_format("torch")
    trainer = transformers.Trainer(
        llama(), transformers.TrainingArguments(**settings), data_collator=padded,
        train_dataset=rows, eval_dataset=tests, callbacks=[watcher])
if OPTIONS.get("overflows"):
    give_scaler(trainer.accelerator)
    trainer.model.lm_head.weight.register_hook(lambda gradient: gradient * (
        float("inf") if (trainer.state.global_step, trainer.args.process_index) == (1, 1) else 1))
if not OPTIONS.get("plain"):
    import viaduct
    trainer = viaduct.adapt(trainer)

result = trainer.train(OPTIONS.get("checkpoint"))
history = [{key: value for key, value in line.items()
            if not key.endswith(("_runtime", "_per_second", "_time"))}
           for line in trainer.state.log_history]
if KIND == "dpo":
    history.append(trainer.evaluate(pairs(X[92:]))["eval_loss"])
trainer.save_model()
tell(trainer.model, loss=result.training_loss, steps=watcher.steps, epochs=watcher.epochs,
     history=history, best=trainer.state.best_global_step,
     after=trainer.evaluate()["eval_count"] if KIND == "classifier" else None)
trainer.accelerator.end_training()
