"""A Trainer's program without a line for Viaduct. usage: unchanged_trainer.py OUT [KILL_STEP]"""
import json
import os
import signal
import sys
from pathlib import Path

import torch
import transformers
from transformers import Trainer

OUT = Path(sys.argv[1])


class Counting:
    def __init__(self, *args: object, **options: object) -> None:
        super().__init__(*args, **options)
        self.built_as = type(self)


class Inner(Trainer):
    def __init__(self, *args: object, **options: object) -> None:
        super().__init__(*args, **options)

    def train(self) -> object:
        return super().train()


class Outer(Counting, Inner):
    pass


class Kill(transformers.TrainerCallback):
    def on_step_end(self, args: object, state: transformers.TrainerState, *_: object,
                    **__: object) -> None:
        if sys.argv[2:] == [str(state.global_step)] and os.environ.get("VIADUCT_SITE") == "b" and (
                not (OUT / "killed").exists()):
            (OUT / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    torch.manual_seed(3)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1,
        num_attention_heads=2))
    data = [{"input_ids": row, "labels": row} for row in torch.randint(16, (36, 6))]
    arguments = transformers.TrainingArguments(
        str(OUT / "out"), use_cpu=True, report_to=[], per_device_train_batch_size=2, optim="sgd",
        learning_rate=0.1, num_train_epochs=2, save_strategy="no", disable_tqdm=True)
    port = f":{int(os.environ['MASTER_PORT']):04X}"
    rows = [line.split() for table in Path("/proc/net").glob("tcp*")
            for line in table.read_text().splitlines()]
    listens = [row[1].removesuffix(port) for row in rows
               if row[1].endswith(port) and row[3] == "0A"]
    trainer = Outer(model, arguments, train_dataset=data, callbacks=[Kill()])
    assert trainer.built_as is Outer
    found = {"batches": len(trainer.get_train_dataloader()), "ranks": arguments.world_size}
    trainer.train()
    found["loss"] = Trainer(model, arguments).evaluate(data)["eval_loss"]
    found["weights"] = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
    if trainer.is_world_process_zero():
        (OUT / "result.json").write_text(json.dumps(found))
        (OUT / "store.json").write_text(json.dumps(listens))


main()
