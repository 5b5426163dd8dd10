"""The programs of small_calls.py. An order gives a number of steps, and the sleep of each."""
from __future__ import annotations

import json
import os
import socket
import sys
import time
from typing import Any

import torch

MICRO_BATCHES, ROWS = 4, 20_000
WORDS = [f"w{number}" for number in range(30)]


class Turns:
    def __init__(self) -> None:
        self._orders = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._orders.connect(os.environ["BENCH_SOCKET"])
        self._left, self._step_s, self._began_s = 0, 0.0, 0.0

    def compute(self, *_: object) -> None:
        time.sleep(self._step_s / MICRO_BATCHES)

    def after_step(self) -> bool:
        """Answers an order after its last step, and returns whether the program must end."""
        self._left -= 1
        if self._left > 0:
            return False
        if self._left == 0:
            self._orders.send(json.dumps(time.perf_counter() - self._began_s).encode())
        if order := self._orders.recv(1 << 16):
            (self._left, self._step_s), self._began_s = json.loads(order), time.perf_counter()
        return not order


def text(number: int, length: int) -> str:
    return " ".join(WORDS[(7 * number + at * at) % len(WORDS)] for at in range(length))


def with_trainer(program: str, turns: Turns) -> None:
    import datasets
    import tokenizers
    import transformers
    import trl

    class Pause(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = turns.after_step()

    def llama() -> Any:
        torch.manual_seed(0)
        sizes: dict[str, Any] = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32,
                                 "num_hidden_layers": 1, "num_attention_heads": 2}
        return transformers.AutoModelForCausalLM.from_config(transformers.LlamaConfig(**sizes))

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(
        {word: number for number, word in enumerate([*WORDS, "<pad>", "<end>"])}, "<pad>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    rows = datasets.Dataset.from_list([
        {"prompt": text(n, 4), "chosen": f" {text(n + 1, 6)}", "rejected": f" {text(n + 2, 5)}"}
        if program == "dpo" else {"input_ids": [n % 30] * 12, "labels": [n % 30] * 12}
        for n in range(ROWS)])
    classes: dict[str, Any] = {"trainer": (transformers.Trainer, transformers.TrainingArguments),
                               "sft": (trl.SFTTrainer, trl.SFTConfig),
                               "dpo": (trl.DPOTrainer, trl.DPOConfig)}
    make, configure = classes[program]
    trainer = make(
        llama(), **{"ref_model": llama()} if program == "dpo" else {}, train_dataset=rows,
        args=configure("out", use_cpu=True, bf16=False, per_device_train_batch_size=2,
                       gradient_accumulation_steps=MICRO_BATCHES, save_strategy="no"),
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=words, pad_token="<pad>", eos_token="<end>"), callbacks=[Pause()])
    trainer.model.register_forward_pre_hook(turns.compute)
    trainer.train()


def with_lightning(turns: Turns) -> None:
    import lightning

    class Line(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(64, 64)

        def training_step(self, batch: torch.Tensor) -> Any:
            turns.compute()
            loss = self.layer(batch).square().mean()
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
            if (batch_idx + 1) % MICRO_BATCHES == 0:
                self.trainer.should_stop = turns.after_step()

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    rows: Any = torch.randn(ROWS, 64)
    lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, logger=False,
                      accumulate_grad_batches=MICRO_BATCHES).fit(
        Line(), torch.utils.data.DataLoader(rows, batch_size=2))


if __name__ == "__main__":
    if sys.argv[1] == "lightning":
        with_lightning(Turns())
    else:
        with_trainer(sys.argv[1], Turns())
