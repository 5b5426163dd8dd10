"""The jobs of shrink_modes.py. The argument `script` gives an own loop, and `torchrun` a program
that knows nothing of Viaduct. The file is also export.script. MODEL is resnet or smollm.
"""
from __future__ import annotations

import gzip
import os
import random
import sys
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

IS_RESNET = os.environ["MODEL"] == "resnet"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
PICTURES = Path("/usr/share/datasets/fashion-mnist")
MANUAL = Path("/usr/share/doc/python3/html/_sources/library")       # Debian's python3-doc
BATCH, STEPS = (100, 60) if IS_RESNET else (1, 2)
TOKENS = 64


def pictures(part: str, count: int) -> TensorDataset:
    images, labels = (torch.frombuffer(bytearray(gzip.decompress(
        (PICTURES / f"{part}-{name}-ubyte.gz").read_bytes())), dtype=torch.uint8, offset=offset)
        for name, offset in (("images-idx3", 16), ("labels-idx1", 8)))
    return TensorDataset((images.view(-1, 1, 28, 28)[:count] / 255 - 0.286) / 0.353,
                         labels[:count].long())


def texts(paths: list[Path], count: int) -> list[dict[str, torch.Tensor]]:
    import transformers
    whole, size = " ".join(" ".join(path.read_text().split()) for path in paths), 8 * TOKENS
    pieces = random.Random(1).sample([whole[at:at + size] for at in range(0, len(whole), size)],
                                     count)
    rows = transformers.AutoTokenizer.from_pretrained(SMOLLM)(pieces)["input_ids"]
    return [dict.fromkeys(("input_ids", "labels"), torch.tensor(row[:TOKENS])) for row in rows
            if len(row) >= TOKENS]


def data() -> tuple[Any, Any]:
    """For the training, and held back."""
    if IS_RESNET:
        return pictures("train", BATCH * STEPS), pictures("t10k", 2000)
    files = sorted(MANUAL.glob("*.txt"))
    return texts([path for i, path in enumerate(files) if i % 10], 200), texts(files[::10], 24)


def new_model(pretrained: bool = True) -> Any:
    torch.manual_seed(1)
    if IS_RESNET:
        import timm
        return timm.create_model("resnet18.a1_in1k", pretrained, in_chans=1, num_classes=10)
    import transformers
    return transformers.AutoModelForCausalLM.from_pretrained(SMOLLM, dtype=torch.float32)


def loader_of(train: Any) -> DataLoader[Any]:
    return DataLoader(train, BATCH, sampler=DistributedSampler(train, 1, 0, seed=1))


def optimizer_of(model: torch.nn.Module) -> torch.optim.Optimizer:
    return (torch.optim.AdamW(model.parameters(), 1e-3, fused=True) if IS_RESNET
            else torch.optim.SGD(model.parameters(), 1e-4))


def loss_of(model: torch.nn.Module, batch: Any) -> Any:
    return (torch.nn.functional.cross_entropy(model(batch[0]), batch[1]) if IS_RESNET
            else model(**batch, use_cache=False).loss)


def own_loop() -> None:
    import viaduct
    (train, held_back), model = data(), new_model()
    optimizer = optimizer_of(model)
    run = viaduct.join(model, state={"optimizer": optimizer})
    run.export(eval=DataLoader(held_back, BATCH))
    batches = iter(run.loader(loader_of(train)))
    for _ in run.steps(STEPS):
        loss_of(model, next(batches)).backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
    run.leave()


def unchanged() -> None:
    train, model = data()[0], new_model()
    optimizer = optimizer_of(model)
    if not IS_RESNET:
        import transformers
        transformers.Trainer(model, transformers.TrainingArguments(
            "out", max_steps=STEPS, per_device_train_batch_size=BATCH, max_grad_norm=0,
            lr_scheduler_type="constant", report_to=[], use_cpu=True), train_dataset=train,
            optimizers=(optimizer, None)).train()
        return
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    for batch in loader_of(train):
        loss_of(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    os.makedirs("out", exist_ok=True)
    torch.save(model.state_dict(), "out/last.pt")


def export() -> dict[str, Any]:
    train, held_back = data()
    return {"model": new_model(pretrained=False) if IS_RESNET else None,
            "train": loader_of(train), "eval": DataLoader(held_back, BATCH)}


if __name__ == "__main__":
    {"script": own_loop, "torchrun": unchanged}[sys.argv[1]]()
