"""Saves and restores the loaders of a run, also if a resume has other data or another order."""
from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.utils.data import Subset

from .indexed import IndexedFeed, Order
from .loader import SHARDS, Loader
from .options import Recipe
from .reorder import Stage
from .sampler import OPEN, OWED, Deal
from .shard_batches import ShardedFeed
from .shard_formats import length_with
from .source_batches import MixedFeed

KIND = "kind of data"
Saved = dict[str, Any]


def saved_form(loader: Loader) -> Saved:
    state, feed = loader.state_dict(), loader.feed
    if isinstance(feed, ShardedFeed):
        state.update(length=feed.stage.length, run_seed=feed.stage.run_seed,
                     earlier=dict(feed.earlier))
    elif isinstance(feed, IndexedFeed):
        state.update(length=len(loader.recipe.dataset), earlier=dict(feed.earlier))
    return state


def load(loader: Loader, state: Saved) -> None:
    if isinstance(loader.feed, (IndexedFeed, ShardedFeed)):
        loader.feed.earlier = dict(state.get("earlier", {}))
    loader.load_state_dict(state)


def _pairs(own: Sequence[Saved], saved: Sequence[Saved]) -> dict[int, int]:
    """The saved loader that each continues. A new one may stand before the others."""
    marks: list[Callable[[Saved], object]] = [
        lambda each: (each["data"], each.get("length")),
        lambda each: (each["data"][KIND], each.get("length")),
        lambda each: each["data"], lambda each: each["data"][KIND]]
    pairs: dict[int, int] = {}
    places = sorted(((i, j) for i in range(len(own)) for j in range(len(saved))),
                    key=lambda pair: pair[0] != pair[1])
    for mark in marks:
        for i, j in places:
            if i not in pairs and j not in pairs.values() and mark(own[i]) == mark(saved[j]):
                pairs[i] = j
    return pairs


class Continuation:
    """Restores the loaders of a resumed script."""

    def __init__(self, loaders: Sequence[Loader], saved: Sequence[Saved]) -> None:
        own = [saved_form(loader) for loader in loaders]
        self._loaders, self._saved, self._pairs = list(loaders), saved, _pairs(own, saved)
        for i, j in self._pairs.items():
            feed, state = loaders[i].feed, saved[j]
            if isinstance(feed, MixedFeed):
                load(loaders[i], {**state, "book": feed.book.with_own_sources(state["book"])})
            else:
                load(loaders[i], {**state, "data": own[i]["data"]})

    def follow(self) -> list[str]:
        """When the loaders have their present readers. Returns what the user must know."""
        told = [f"the saved run's loader {j + 1} is gone, and the ledger no longer has its samples"
                for j in range(len(self._saved)) if j not in self._pairs.values()]
        for i, loader in enumerate(self._loaders):
            name = f"loader {i + 1}" if len(self._loaders) > 1 else "the loader"
            texts = (_follow(loader, self._saved[self._pairs[i]]) if i in self._pairs
                     else ["is new, and begins with its first sample"])
            told += [f"{name} {text}" for text in texts]
        return told


def _follow(loader: Loader, saved: Saved) -> Iterator[str]:
    feed, data = loader.feed, saved["data"]
    if isinstance(feed, IndexedFeed):
        for deal in list(feed.book.deals):
            if deal.status in (OPEN, OWED) and deal.size is not None:
                yield from _follow_samples(loader, feed, deal, saved)
    elif isinstance(feed, ShardedFeed):
        yield from _follow_shards(loader, feed, saved)
    elif isinstance(feed, MixedFeed):
        yield from (f"begins the new source '{name}' with its first sample"
                    for name in feed.book.queues if name not in saved["book"]["queues"])
    elif data["seed"] != loader.recipe.seed:
        yield "has another seed. The stream continues at its saved row"
    feed.drop()


def _began_alike(recipe: Recipe, deal: Deal, before: Stage) -> bool:
    """Whether the order that the pass had follows from the present data."""
    data = recipe.dataset
    if recipe.chooser is not None:
        recipe = dataclasses.replace(recipe, chooser=Order(recipe, deal.number).units[:deal.size])
    if isinstance(data, Subset):
        data = Subset(data.dataset, data.indices[:before.length])
    old = dataclasses.replace(recipe, dataset=data, shuffle=before.shuffle, seed=before.seed)
    return bool(Order(old, deal.number).mark == deal.order)


def _end_of_used(deal: Deal, used: int) -> int:
    """The first place behind all that are cut out of the queue."""
    low, high = 0, deal.left() or 0
    while low < high:
        middle = (low + high) // 2
        low, high = (low, middle) if deal.place(middle) - middle == used else (middle + 1, high)
    return low + used


def _follow_samples(loader: Loader, feed: IndexedFeed, deal: Deal, saved: Saved) -> Iterator[str]:
    recipe, size, key = loader.recipe, deal.size or 0, str(deal.number)
    before = Stage(saved["data"]["shuffle"], saved["data"]["seed"] or 0,
                   saved.get("length", size), 0)
    order = Order(recipe, deal.number)
    is_as_long = (len(order.units) == size if key not in feed.earlier
                  else len(recipe.dataset) == before.length)
    if order.mark == deal.order and is_as_long:
        return
    is_exact = _began_alike(recipe, deal, before)
    feed.book.cut_taken(deal)
    used, stages = size - (deal.left() or 0), feed.earlier.pop(key, [])
    kept = _end_of_used(deal, used)
    if is_exact and recipe.chooser is None:
        feed.earlier[key] = [*stages, list(before._replace(kept=kept))]
    feed.drop()
    count = len(feed.order(deal.number).units)
    if count < kept:
        deal.cuts, deal.unsure, used = [[min(used, count)]], [], min(used, count)
    deal.size, deal.order = count, order.mark
    what = "another order" if len(recipe.dataset) == before.length else (
        f"{len(recipe.dataset)} samples instead of {before.length}")
    if is_exact or not used:
        yield (f"has {what}. The rest of this epoch has each index that was not read yet, once, "
               "in the new order")
    else:
        unsure = used * (count - used) // max(count, 1) * (
            len(recipe.dataset) // max(count, 1) if recipe.chooses_batches else 1)
        feed.book.count_mixed_up(unsure)
        yield (f"has {what}, and continues at the saved place. Its sampler cannot give the old "
               f"order again, so this epoch repeats about {unsure} samples and misses as many. The "
               "ledger has that estimate")


def _follow_shards(loader: Loader, feed: ShardedFeed, saved: Saved) -> Iterator[str]:
    shards, data, now = loader.recipe.shards, saved["data"], feed.stage
    assert shards
    length = length_with(shards, data[SHARDS], saved.get("length"))
    before = Stage(data["shuffle"], data["seed"], length, length,
                   saved.get("run_seed", now.run_seed))
    if before == now:
        return
    if not length:
        feed.book.abandon()
        loader.position = 0
        yield ("has other data shards, and begins a new pass over them. To keep the place in the "
               "data, only append shards to the list")
        return
    feed.continue_from(before)
    what = "another order" if length == now.length else (
        f"{now.length} data shards instead of {length}")
    yield (f"has {what}. The shards that it has begun keep their order. The others follow in the "
           "new order, each once")
