"""torchtitan's own loader, with one share of the data for each data rank of all sites.

Each rank knows the cursors of all shares. So a site that returns without its state, or with another
mesh, goes on where its shares stand.
"""
from __future__ import annotations

import ast
import pickle
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

from ..adapt import OR_TORCHRUN

if TYPE_CHECKING:
    from torchtitan.components.data.loader import BaseDataLoader

PICKLED = "hf"      # under this key, torchtitan keeps the cursor of a Hugging Face stream


def _plain(value: Any) -> Any:
    """Of this process's own loader, which has just made the pickle."""
    if isinstance(value, dict):
        return {key: _plain(pickle.loads(item) if key == PICKLED and isinstance(item, bytes)
                            else item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return (list if isinstance(value, list) else tuple)(map(_plain, value))
    if type(value).__module__ == "numpy" and not value.shape:
        return value.item()
    return _scalar(value)


def _pickled(value: object) -> Any:
    """The way back. No bytes from outside reach the loader, because it would unpickle them."""
    if isinstance(value, dict):
        return {key: pickle.dumps(_pickled(item)) if key == PICKLED else _pickled(item)
                for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(map(_pickled, value))
    return _scalar(value)


def _scalar(value: object) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    raise TypeError(f"the state of torchtitan's loader has a {type(value).__name__}. Let it have "
                    "only numbers and strings, in lists and dicts." + OR_TORCHRUN)


def cursor_of(state: Mapping[str, object]) -> str:
    """As text that JSON can carry, and that keeps tuples and numbers as keys."""
    return repr(_plain(dict(state)))


def state_of(cursor: str) -> Any:
    """Runs no code, whatever the text is."""
    try:
        return _pickled(ast.literal_eval(cursor))
    except (SyntaxError, ValueError, TypeError, RecursionError, MemoryError) as why:
        raise ValueError(f"a saved cursor of torchtitan's loader is damaged: {why}") from None


def assign(owners: Sequence[str], readers: Sequence[str]) -> list[str]:
    """The reader of each share. Those of a site that is away keep their name."""
    if set(readers) <= set(owners):
        return list(owners)
    if len(readers) != len(owners):
        raise ValueError(f"the run began with {len(owners)} data ranks and has {len(readers)} now, "
                         "but torchtitan's loader cannot divide its data anew. Go on with as many "
                         "data ranks as before, in any mesh." + OR_TORCHRUN)
    return list(readers)


class Saved(TypedDict):
    owners: list[str]
    cursors: list[str | None]


class Shares:
    """Stands for the loader, which is built when the first batch is asked for."""

    def __init__(self, config: BaseDataLoader.Config, options: Mapping[str, object]) -> None:
        self._config, self._options = config, options
        self.max_num_documents = config.max_num_documents
        self.owners: list[str] = []
        self.cursors: list[str | None] = []
        self._share: int | None = None
        self._loader: Any = None

    def divide(self, owners: Sequence[str]) -> None:
        """At the start; a restore replaces it."""
        self.owners, self.cursors = list(owners), [None] * len(owners)

    def open(self, readers: Sequence[str], reader: str) -> None:
        """Before each step."""
        self.owners = assign(self.owners, readers)
        share = self.owners.index(reader)
        if self._loader is not None and share == self._share:
            return
        self.close()
        self._share = share
        self._loader = self._config.build(**{**self._options, "dp_rank": share,
                                             "dp_world_size": len(self.owners)})
        if (cursor := self.cursors[share]) is not None:
            self._loader.load_state_dict(state_of(cursor))
        self._batches = iter(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def cursor(self) -> str:
        """Of this rank's share, behind the batches that it has taken."""
        return cursor_of(self._loader.state_dict())

    def commit(self, cursors: Mapping[str, str]) -> None:
        """By reader."""
        self.cursors = [cursors.get(owner, old) for owner, old in zip(self.owners, self.cursors)]

    def state_dict(self) -> Saved:
        if not self.owners:
            raise ValueError("torchtitan's checkpointer has found a training to go on with. Let it "
                             "load only weights: initial_load_path, and an empty folder."
                             + OR_TORCHRUN)
        return {"owners": self.owners, "cursors": self.cursors}

    def load_state_dict(self, state: Saved) -> None:
        self.close()
        self.owners, self.cursors = list(state["owners"]), list(state["cursors"])

    def close(self) -> None:
        loader, self._loader = self._loader, None
        if loader is not None:
            loader.close()
