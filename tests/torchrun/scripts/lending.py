"""lending.py OPTIONS [SAVE]: trains once for each entry of OPTIONS, a JSON map of names to options.

It prints the weights and the logs of each training, and a line for each computed micro-batch.
"""
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

TRAININGS, RESUME = json.loads(sys.argv[1]), (*sys.argv[2:], None)[0]
RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
IS_SLOW = os.environ.get("VIADUCT_SITE") == "b"
WORDS = 16
seen = []


def say(kind, *values):
    os.write(1, f"\n{kind} {json.dumps([NAME, RANK, *values])}\n".encode())


def rows(count):
    """They differ in their numbers of labels, so a wrong divisor shows."""
    drawn = torch.Generator().manual_seed(1)
    ids = torch.randint(1, WORDS, (count, 8), generator=drawn)
    lengths = [0 if OPTIONS.get("blanks") and i % 2 else 3 + i % 6 for i in range(count)]
    return [{"input_ids": each, "labels": each.masked_fill(torch.arange(8) >= length, -100)}
            for length, each in zip(lengths, ids)]


def computes(step):
    say("COMPUTED", step)
    if step == OPTIONS.get("changes_at"):
        seen.append(1)
    time.sleep(OPTIONS.get("sleeps_s", [0, 0])[IS_SLOW])


def scaler():
    """Its first steps overflow in fp16, and so do some later ones."""
    return torch.amp.GradScaler("cpu", init_scale=2.0 ** 21, growth_interval=2)


def before_step(step):
    """Waits until Viaduct asks for a save, or dies once."""
    if step == OPTIONS.get("hold") and "VIADUCT_PARENT" in os.environ:
        from viaduct.torchrun.saving import words
        Path(OPTIONS["folder"], f"held-{RANK}").touch()
        while words.own()[words.TARGET] in (0, words.DECIDING):
            time.sleep(0.02)
    if step == OPTIONS.get("kill") and RANK == SIZE - 1 and "VIADUCT_PARENT" in os.environ:
        mark = Path(OPTIONS["folder"], "killed")
        if not mark.exists():
            while len({each.parent for each in mark.parent.glob("run/ckpt/*/step-*[0-9]")}) < 2:
                time.sleep(0.05)
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)


class Heavy(dict):
    """Stands for a batch that is too large for the link."""

    def __reduce__(self):
        time.sleep(OPTIONS["travel_s"])
        return dict, (dict(self),)


class Net(torch.nn.Module):
    """Has a buffer that stays as it is. The option `fault` makes it one that cannot lend."""

    def __init__(self):
        super().__init__()
        self.words, self.head = torch.nn.Embedding(WORDS, 6), torch.nn.Linear(6, WORDS)
        self.norm = torch.nn.BatchNorm1d(8) if FAULT == "norm" else torch.nn.Tanh()
        self.register_buffer("shift", torch.randn(6))
        self.calls = 0
        if FAULT in ("turns", "unused"):
            self.other = torch.nn.Linear(6, WORDS)

    def forward(self, input_ids, labels):
        hidden = self.norm(self.words(input_ids) + self.shift)
        if FAULT == "buffer":
            self.shift.data.lerp_(hidden.detach().mean((0, 1)), 0.1)
        elif FAULT == "counter":
            self.calls += 1
        elif FAULT == "global":
            seen.append(1)
        elif FAULT == "call":
            dist.all_reduce(torch.ones(1))
        elif FAULT == "call inside":
            dist.all_reduce(torch.ones(1), group=SITE)
        elif FAULT == "weight":
            self.words.weight.data.mul_(0.99)
        elif FAULT == "hidden":     # no guard sees this state
            os.environ["CALLS"] = str(int(os.environ.get("CALLS", 0)) + 1)
            hidden = hidden * (1 + (int(os.environ["CALLS"]) % 4 == 3))
        if OPTIONS.get("linear"):   # its gradient is the same for all weights
            biases = self.head(torch.zeros_like(hidden)).gather(2, input_ids[..., None])
            return {"loss": self.words(input_ids).mean() + biases.mean()}
        hidden = torch.nn.functional.dropout(hidden, OPTIONS.get("dropout", 0.0), self.training)
        head = self.head
        if FAULT == "turns":        # no guard sees this state
            os.environ["TURN"] = "" if os.environ.get("TURN") else "other"
            head = self.head if os.environ["TURN"] else self.other
        return {"loss": torch.nn.functional.cross_entropy(head(hidden).mT, labels)}


def llama():
    import transformers
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=WORDS, hidden_size=8, intermediate_size=8, num_hidden_layers=1,
        num_attention_heads=2, pad_token_id=0))
    if OPTIONS.get("lora"):
        import peft
        return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    return model


def tokenizer():
    import tokenizers
    import transformers
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({f"w{i}": i for i in range(WORDS)}, unk_token="w2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0",
                                                eos_token="w1")


def with_trl(settings):
    import datasets
    import trl
    texts = [" ".join(f"w{word}" for word in each["labels"].tolist() if word > 0)
             for each in rows(OPTIONS["rows"])]
    settings.update(bf16=False, gradient_checkpointing=False)
    if KIND == "sft":
        return trl.SFTTrainer(llama(), trl.SFTConfig(**settings), processing_class=tokenizer(),
                              train_dataset=datasets.Dataset.from_dict({"text": texts}))
    if KIND == "grpo":
        return trl.GRPOTrainer(
            llama(), lambda completions, **_: list(map(len, completions)),
            trl.GRPOConfig(num_generations=2, max_completion_length=2, **settings),
            datasets.Dataset.from_dict({"prompt": texts}), processing_class=tokenizer())
    pairs = {"prompt": ["w2 w3 "] * len(texts), "chosen": texts, "rejected": texts[::-1]}
    return trl.DPOTrainer(llama(), llama(), args=trl.DPOConfig(**settings),
                          processing_class=tokenizer(),
                          train_dataset=datasets.Dataset.from_dict(pairs))


def fsdp_settings():
    """Accelerate ignores FSDP on CPUs, so it must take them for GPUs."""
    from accelerate import DistributedType, ParallelismConfig, PartialState
    PartialState(cpu=True).distributed_type = DistributedType.MULTI_GPU
    shards = OPTIONS["shards"]
    return {"accelerator_config": {"use_configured_state": True}, "fsdp": True, "use_cpu": False,
            "parallelism_config": ParallelismConfig(dp_replicate_size=SIZE // shards,
                                                    dp_shard_size=shards),
            "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}


def deepspeed_settings():
    """As framework.py prepares it for CPUs."""
    import deepspeed
    from accelerate import PartialState
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    return {"use_cpu": False, "accelerator_config": {"use_configured_state": True}, "deepspeed": {
        "zero_optimization": {"stage": 2}, "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": "auto"}}


def with_trainer():
    import transformers
    substeps = []

    class Events(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            before_step(state.global_step)

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= [state.global_step, 0] == OPTIONS.get("stop")

        def on_substep_end(self, args, state, control, **_):
            substeps.append(state.global_step)
            control.should_training_stop = (
                [state.global_step, substeps.count(state.global_step)] == OPTIONS.get("stop"))
            control.should_epoch_stop = FAULT == "leaves"
            if FAULT == "call between":
                dist.barrier()

    class Own(transformers.Trainer):
        def compute_loss(self, *arguments, **keywords):
            return 2 * super().compute_loss(*arguments, **keywords)

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows(OPTIONS["rows"]))

    settings = {
        "output_dir": "out", "per_device_train_batch_size": 2, "use_cpu": True, "report_to": [],
        "gradient_accumulation_steps": OPTIONS["size"], "max_steps": OPTIONS["steps"],
        "learning_rate": 0.1, "optim": "sgd", "logging_steps": 4, "disable_tqdm": True,
        "save_strategy": "steps" if "saves" in OPTIONS else "no",
        "save_steps": OPTIONS.get("saves", 1), **(fsdp_settings() if "shards" in OPTIONS else {}),
        **(deepspeed_settings() if FAULT == "deepspeed" else {}), **OPTIONS.get("settings", {})}
    if KIND in ("sft", "dpo", "grpo"):
        trainer = with_trl(settings)
    else:
        kind = {"own": Own, "seq2seq": transformers.Seq2SeqTrainer}.get(KIND, transformers.Trainer)
        arguments = (transformers.Seq2SeqTrainingArguments if KIND == "seq2seq"
                     else transformers.TrainingArguments)(**settings)
        trainer = kind(llama() if OPTIONS.get("llama") else Net(), arguments,
                       train_dataset=Stream() if OPTIONS.get("stream") else rows(OPTIONS["rows"]),
                       eval_dataset=rows(8))
    if FAULT == "replaced":
        trainer.compute_loss = trainer.compute_loss
    if FAULT == "version":
        sys.modules["transformers"].__version__ = "9.0"
    if FAULT == "version of trl":
        sys.modules["trl"].__version__ = "9.0"
    if "travel_s" in OPTIONS:
        trainer.data_collator = lambda some: Heavy(torch.utils.data.default_collate(some))
    if OPTIONS.get("scaler"):       # Accelerate has no fp16 on a CPU
        trainer.accelerator.scaler = scaler()
        trainer.accelerator.state._mixed_precision, trainer.accelerator.native_amp = "fp16", True
        trainer.accelerator.autocast_handler = None
        trainer.compute_loss_context_manager = lambda: torch.autocast("cpu", torch.float16)
    trainer.add_callback(Events())
    trainer.model.register_forward_pre_hook(
        lambda model, _: computes(trainer.state.global_step) if model.training else None)
    trainer.train(RESUME if "saves" in OPTIONS else None)
    names = OPTIONS.get("logs") or ["loss", "eval_loss", "num_tokens", "rewards/margins",
                                    "logps/chosen", *(() if "kill" in OPTIONS else ["train_loss"])]
    logs = [each[name] for each in trainer.state.log_history for name in names if name in each]
    return trainer.model, logs + ([trainer.accelerator.scaler.get_scale()]
                                  if OPTIONS.get("scaler") else [])


def with_lightning():
    import lightning
    import torchmetrics
    from lightning.pytorch import callbacks, loggers, plugins, strategies
    logged = []

    class Logger(loggers.Logger):
        name, version = "own", 0

        def log_hyperparams(self, *_):
            pass

        def log_metrics(self, metrics, step):
            logged.extend(value for _, value in sorted(metrics.items()))

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.mean = Net(), torchmetrics.MeanMetric()
            self.automatic_optimization = FAULT != "manual"

        def configure_model(self):
            if shards := OPTIONS.get("shards"):
                from torch.distributed.fsdp import fully_shard
                mesh = dist.device_mesh.init_device_mesh("cpu", (SIZE // shards, shards),
                                                         mesh_dim_names=("copies", "shards"))
                for each in self.net.words, self.net.head, *[self.net] * hasattr(self.net, "other"):
                    fully_shard(each, mesh=mesh)

        def on_train_batch_start(self, batch, index):
            before_step(self.global_step)
            if FAULT == "beside":
                self.largest = int(batch["labels"].sum())

        def training_step(self, batch, index):
            computes(self.global_step)
            loss = self.net(**batch)["loss"] * (1 if IS_ELASTIC else 1 + index % 3)
            self.log("loss", loss, on_step=True, on_epoch=True)
            self.log_dict({"of_all": loss}, on_step=True, on_epoch=True, sync_dist=True)
            if FAULT == "schedule":
                self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.99
            self.mean(loss.detach())
            self.log("mean", self.mean, on_step=True, on_epoch=True)
            return loss

        def on_train_batch_end(self, outputs, batch, index):
            if FAULT == "outputs":
                print(outputs["loss"])
            if [self.global_step, (index + 1) % OPTIONS["size"]] == OPTIONS.get("stop"):
                self.trainer.should_stop = True

        def validation_step(self, batch, index):
            self.log("validation", self.net(**batch)["loss"], sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, 0 if OPTIONS.get("linear") else 0.5)

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            run = 2 if IS_ELASTIC else 1
            return (row for i, row in enumerate(rows(OPTIONS["rows"])) if i // run % SIZE == RANK)

    module, loader = Module(), torch.utils.data.DataLoader
    unit = OPTIONS.get("unit", "every_n_epochs")
    saves = [callbacks.ModelCheckpoint("out", **{unit: OPTIONS["saves"]})
             ] if "saves" in OPTIONS else []
    halves = [plugins.MixedPrecision("16-mixed", "cpu", scaler())] if OPTIONS.get("scaler") else []
    lightning.Trainer(
        accelerator="cpu", devices=SIZE, max_steps=OPTIONS["steps"], logger=Logger(),
        strategy=strategies.ModelParallelStrategy(SIZE, 1) if "shards" in OPTIONS else "ddp",
        accumulate_grad_batches=OPTIONS["size"], log_every_n_steps=1, callbacks=saves,
        enable_checkpointing=bool(saves), enable_model_summary=False, plugins=halves,
        use_distributed_sampler=False, **OPTIONS.get("settings", {})
    ).fit(module, loader(Stream() if OPTIONS.get("stream") else list(Stream()), 2),
          loader(rows(SIZE * 2)[RANK::SIZE], 2), ckpt_path=RESUME if saves else None)
    return module, logged + [each.scaler.get_scale() for each in halves]


def with_plain_loop():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step, batch in zip(range(OPTIONS["steps"]), torch.utils.data.DataLoader(rows(99))):
        computes(step)
        model(**batch)["loss"].backward()
        optimizer.step()
    return model, []


def drop_borrowed_batches():
    """The control: their losses come back, but they leave no gradient."""
    from viaduct.torchrun.lending import trainer
    trainer._Loop._borrowed = lambda *_: torch.zeros(())


for NAME in TRAININGS:
    OPTIONS = TRAININGS[NAME]
    KIND, FAULT = OPTIONS.get("kind"), OPTIONS.get("fault")
    IS_ELASTIC = OPTIONS.get("elastic")     # any number of ranks has the same micro-batches
    if FAULT == "drops" and "VIADUCT_PARENT" in os.environ:
        drop_borrowed_batches()
    if FAULT == "unweighted":       # the control of a merge
        sys.modules["viaduct.torchrun.gradients.weight"].Weight.apply = lambda _, change: change
    if FAULT == "call inside":
        dist.init_process_group("gloo")
        SITE, _ = dist.new_subgroups(2)
    torch.manual_seed(0)
    model, logs = {"lightning": with_lightning, "plain": with_plain_loop}.get(KIND, with_trainer)()
    weights = [getattr(each, "full_tensor", each.detach)() for each in model.state_dict().values()]
    if not RANK:
        say("WEIGHTS", [round(each, 9) for row in weights for each in row.flatten().tolist()])
    say("LOGS", logs)
