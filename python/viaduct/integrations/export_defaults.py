"""The options of run.export that a framework's trainer knows. The script's own come first."""
from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from torch.utils.data import RandomSampler

from ..adapter import launch


class Offer(NamedTuple):
    """Evaluation data that the script has not named. The export does without, if it must."""

    offered_loader: Callable[[], object]


def _completed(given: Mapping[str, Any], tokenizers: Iterable[object],
               loader: Callable[[], object]) -> dict[str, Any]:
    found = next((each for each in tokenizers if hasattr(each, "save_pretrained")), None)
    # The export publishes its samples, and those of data.sources may be restricted.
    return {"tokenizer": found, "eval": None if launch().sources else Offer(loader), **given}


def _first(data: Any) -> Any:
    return next(iter(data.values()), None) if isinstance(data, Mapping) else data


def _learns_its_samples(trainer: object) -> bool:
    """Samples of DPO, say, include rejected answers: a better model has a worse perplexity."""
    names = {kind.__name__ for kind in type(trainer).__mro__ if kind.__module__.startswith("trl.")}
    return not names or "SFTTrainer" in names


def of_trainer(trainer: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """For the Trainer of transformers."""
    def loader_of(data: object) -> object:
        made = None if data is None else trainer.get_eval_dataloader(data)
        return getattr(made, "base_dataloader", made)

    if launch().phase != "export":
        return dict(given)
    if hasattr(given.get("eval"), "column_names") and not (
            launch().sources or given.keys() & {"metric", "inputs"}):
        given = {**given, "eval": loader_of(given["eval"])}     # without the unused columns
    tokenizers = trainer.processing_class, getattr(trainer.data_collator, "tokenizer", None)
    held_out = trainer.eval_dataset if _learns_its_samples(trainer) else None
    return _completed(given, tokenizers, lambda: loader_of(_first(held_out)))


def of_accelerator(lead: Any, loaders: Iterable[Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """lead: the prepared loader that trains. Another one evaluates, unless it shuffles."""
    def loader() -> object:
        others = (each.base_dataloader for each in loaders if each.dataset is not lead.dataset)
        return next((each for each in others if not isinstance(each.sampler, RandomSampler)), None)

    if launch().phase != "export":
        return dict(given)
    return _completed(given, [getattr(lead.base_dataloader.collate_fn, "tokenizer", None)], loader)


def of_lightning(module: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """module: a LightningModule during its fit."""
    def loader() -> object:
        if not trainer.enable_validation:
            return None
        found = trainer.val_dataloaders
        if found is None:       # the first epoch does not validate
            found = (trainer.datamodule or module).val_dataloader()
        return found[0] if isinstance(found, (list, tuple)) else _first(found)

    if launch().phase != "export":
        return dict(given)
    trainer = module.trainer
    owners = module, trainer.datamodule
    return _completed(given, [getattr(each, "tokenizer", None) for each in owners], loader)
