"""The loaders of a run: those that it has made, and its place in those of the script."""
from __future__ import annotations

from collections.abc import Mapping

from ..data.loader import Loader
from ..sync.grad_hooks import flat


class LoaderSet(list[Loader]):
    """Lists what run.loader and run.sources have made. named: the script's `state`."""

    def __init__(self, named: Mapping[str, object]) -> None:
        super().__init__()
        self._named = named
        self.open_batches: dict[str, int] = {}      # own loaders: batches of the open pass
        self.counted = True                         # every batch came from a listed loader

    def restore(self, *, open_batches: Mapping[str, int], counted: bool) -> None:
        self.open_batches, self.counted = dict(open_batches), counted

    def admit_own(self, loader: object) -> str:
        """Returns the name of the entry of `state` that knows the loader's position."""
        self.counted = False
        parts = [loader, *(getattr(loader, key, loader)
                           for key in ("sampler", "batch_sampler", "dataset"))]
        for key, value in self._named.items():
            if any(each is part for each in flat([value]) for part in parts):
                return key
        raise RuntimeError("run.batches: a restart would read this loader from its start. Use "
                           "run.loader(...), or name the loader, its sampler or its data set in "
                           "state=; that object needs state_dict().")

    def open_pass(self, name: str) -> None:
        self.open_batches.setdefault(name, 0)

    def count_batch(self, name: str) -> None:
        self.open_batches[name] = self.open_batches.get(name, 0) + 1

    def close_pass(self, name: str) -> None:
        self.open_batches.pop(name, None)

    def summary(self, samples: int) -> dict[str, object]:
        """For the report. samples: those that the exchanges have counted."""
        ledgers = [loader.ledger() or {} for loader in self if self.counted]
        ledger = {key: sum(each[key] for each in ledgers) for key in ledgers[0]} if (
            ledgers and all(ledgers)) else None
        return {"ledger": ledger,
                "epochs": ledger["passes"] if ledger and len(ledgers) == 1 else None,
                "samples": samples if ledger else None, **(self[0].summary() if self else {})}
