"""Trains with each framework that its arguments name, and prints a line of JSON for each."""
import asyncio
import hashlib
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
from common import PLACE, RANK, SIZE, crossed, flat

from viaduct.common.tensors.hashes import bytes_of
from viaduct.torchrun.gradients.small_calls import known
from viaduct.torchrun.saving import words

STEPS, TOKENS_MAX = 8, 750
TRAINERS = "trainer", "sft", "dpo", "handler", "thread", "twice", "alarm", "slow"
WORDS = [f"w{n}" for n in range(30)]
GATES = Path(os.environ["TEST_GATES"])
signals = []


def handle(number):
    signal.signal(number, lambda *_: signals.append(number))


def drift(kind, step, has_signal=lambda: signals):
    """Waits for a signal inside a step, in which site b is some steps behind site a."""
    if step == STEPS - 5 * PLACE.site:
        (GATES / f"pid-{RANK}").write_text(str(os.getpid()))
        (GATES / f"{kind}-{RANK}").touch()
        while not has_signal() and words.own()[words.TARGET] in (0, words.DECIDING):
            time.sleep(0.01)


def ring(step):
    """Site b is slow, and all ranks get SIGALRM when site a has begun step 8."""
    if step == 1:
        (GATES / f"pid-{RANK}").write_text(str(os.getpid()))
    if step == STEPS - 1 and not RANK:
        for path in GATES.glob("pid-*"):
            os.kill(int(path.read_text()), signal.SIGALRM)
    while step == STEPS - 1 and not signals:
        time.sleep(0.01)
    time.sleep(0.3 * PLACE.site)


def crawl(step):
    """A step takes a second at site b, and a tenth at site a."""
    (GATES / f"step-{RANK}-{step}").touch()
    time.sleep(0.1 + 0.9 * PLACE.site)


def text(number, length):
    return " ".join(WORDS[(number * 7 + n * n) % 30] for n in range(length))


def report(kind, model, calls, **more):
    weights = hashlib.sha256(bytes_of(flat(model.state_dict().values()))).hexdigest()
    fewest = min(later - earlier for earlier, later in zip(calls, calls[1:]))
    print("\nRESULT", json.dumps([kind, {"weights": weights, "calls": fewest, **more}]), flush=True)


def with_trainer(kind):
    import datasets
    import tokenizers
    import transformers
    import trl
    calls, counts = [], []

    class Budget(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            calls.append(len(crossed))

        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs and logs.get("num_tokens", 0) > TOKENS_MAX:
                control.should_training_stop = True

    class SavesAtSignal(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == 2 and kind == "handler":
                for number in signal.SIGTERM, signal.SIGUSR1:
                    handle(number)
            if kind == "alarm":
                ring(state.global_step)
            elif kind == "slow":
                crawl(state.global_step)
            else:
                drift(kind, state.global_step)

        def on_step_end(self, args, state, control, **_):
            if signals:
                print("saves after step", state.global_step, flush=True)
                control.should_save = control.should_training_stop = True

    def llama():
        torch.manual_seed(0)
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(
            vocab_size=32, hidden_size=8, intermediate_size=8, num_hidden_layers=1,
            num_attention_heads=2, pad_token_id=30, eos_token_id=31, bos_token_id=None))

    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(
        {word: n for n, word in enumerate([*WORDS, "<pad>", "<end>"])}, "<pad>"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="<pad>",
                                                     eos_token="<end>")
    rows = datasets.Dataset.from_list([
        {"prompt": text(n, 3), "chosen": " " + text(n + 1, 2 + n % 5),
         "rejected": " " + text(n + 2, 2 + n % 3)} if kind == "dpo" else
        {"text": text(n, 3 + n % 11)} if kind in ("sft", "twice") else
        {"input_ids": [n % 30] * 8, "labels": [n % 30] * (2 + n % 7) + [-100] * (6 - n % 7)}
        for n in range(240)])
    make, configure = {"sft": (trl.SFTTrainer, trl.SFTConfig),
                       "twice": (trl.SFTTrainer, trl.SFTConfig),
                       "dpo": (trl.DPOTrainer, trl.DPOConfig)}.get(
        kind, (transformers.Trainer, transformers.TrainingArguments))
    trainer = make(llama(), **{"ref_model": llama()} if kind == "dpo" else {}, args=configure(
        "out", use_cpu=True, bf16=False, per_device_train_batch_size=2, max_steps=2 * STEPS,
        gradient_accumulation_steps=2, learning_rate=0.01, logging_steps=4, save_strategy="no",
        eval_strategy="steps", eval_steps=STEPS, gradient_checkpointing=False, report_to=[],
        disable_tqdm=True), train_dataset=rows, eval_dataset=rows.select(range(24)),
        processing_class=tokenizer, callbacks=[Budget()])
    get_batches = trainer.get_batch_samples

    def counted(*arguments):
        batches, count = get_batches(*arguments)
        if count is not None:
            counts.append([sum(int(each["labels"][:, 1:].ne(-100).sum()) for each in batches),
                           float(count)])
        return batches, count

    trainer.get_batch_samples = counted
    if kind in ("handler", "thread", "alarm", "slow"):
        # With save_only_model, Viaduct asks for no save.
        vars(trainer.args).update(save_only_model=True, logging_steps=100, eval_strategy="no")
        trainer.add_callback(SavesAtSignal())
    if kind in ("alarm", "slow"):
        handle(signal.SIGALRM if kind == "alarm" else signal.SIGTERM)
        trainer.args.max_steps = 100
    if kind == "thread":
        handle(signal.SIGTERM)
        (thread := threading.Thread(target=trainer.train)).start()
        thread.join()
        return
    if kind == "twice":     # its last steps come after its last log
        trainer.args.max_steps = 7
        trainer.args.eval_strategy = "no"
        metrics = trainer.train().metrics
        report("first", trainer.model, calls,
               metrics=[metrics[name] for name in ("num_tokens", "entropy")])
        calls.clear()
    trainer.train()
    logs = [{name: value for name, value in row.items()
             if not any(each in name for each in ("runtime", "second", "grad_norm"))}
            for row in trainer.state.log_history[:-1]]
    report(kind, trainer.model, calls, logs=logs, counts=counts)


def with_lightning(kind):
    import lightning
    from lightning.pytorch import callbacks
    calls = []

    class Line(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(8, 8)

        def training_step(self, batch):
            calls.append(len(crossed))
            if kind == "in_handler" and self.global_step == 2:
                signal.signal(signal.SIGTERM, lambda *_: (save(), sys.exit(0)))
            if kind == "late_alarm" and self.global_step == 2:
                handle(signal.SIGALRM)
            if kind in ("finally", "in_handler"):
                drift(kind, self.global_step, lambda: self.trainer.received_sigterm)
            if kind in ("max_time", "endless", "last"):
                time.sleep(0.01 + 0.03 * PLACE.site)
                if self.global_step == STEPS:
                    (GATES / f"{kind}-{RANK}").touch()
            return self.layer(batch).square().mean()

        def validation_step(self, batch):
            self.log("score", float(RANK and self.current_epoch), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    def save():
        print("saves after step", trainer.global_step, flush=True)
        trainer.save_checkpoint("out/end.ckpt")

    loop = asyncio.new_event_loop()
    if kind == "event_loop":
        loop.add_signal_handler(signal.SIGTERM, save)
    torch.manual_seed(0)
    module, rows = Line(), torch.utils.data.DataLoader(torch.randn(14 * SIZE, 8), 2)
    options = {"lightning": {"max_epochs": 2}, "max_time": {"max_time": {"seconds": 2}},
               "early": {"callbacks": [callbacks.EarlyStopping("score", patience=2)]},
               "event_loop": {"max_epochs": 1}, "late_alarm": {"max_epochs": 1},
               "by_time": {"val_check_interval": {"hours": 1}, "max_epochs": 1},
               "last": {"callbacks": [callbacks.ModelCheckpoint("out", save_last=True,
                                                                every_n_train_steps=10**6)]},
               "on_exception": {"callbacks": [callbacks.OnExceptionCheckpoint("out")],
                                "max_epochs": 1}}.get(kind, {})
    trainer = lightning.Trainer(**{
        "accelerator": "cpu", "devices": SIZE, "strategy": "ddp", "logger": False, "max_epochs": -1,
        "enable_progress_bar": False, "enable_checkpointing": kind in ("last", "on_exception"),
        **options})
    try:
        trainer.fit(module, rows, rows if kind in ("early", "by_time") else None)
    finally:
        loop.close()
        if kind == "finally":
            save()
    report(kind, module, calls, steps=trainer.global_step)


for word in sys.argv[1:]:
    if word == "upgraded" and PLACE.site:       # as if this site had another version of DPO
        KEY = "trl.trainer.dpo_trainer", "_compute_loss"
        known.CALLERS[KEY] = known.CALLERS[KEY]._replace(sources=known.CALLERS[KEY].sources[:1])
    elif word != "upgraded":
        (with_trainer if word in TRAINERS else with_lightning)(word)
torch.distributed.destroy_process_group()
