"""What run.sources returns: it opens the sources that this site may read, and tells the run."""
from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Callable

from torch.utils.data import DataLoader

from ..common.settings import DataSource
from ..consistency import data_survey, facts
from .data.loader import Host
from .data.options import FETCHING, Recipe, recipe_of
from .data.sampler import Json
from .data.source_batches import MixedFeed, StreamRows, hashed
from .data.source_sampler import Mixer, site_of
from .errors import SourceError
from .position import EPOCHS
from .stepping.batches import Feeds, RunLoader

Openers = Mapping[str, Callable[[], object]]
OPTIONS = ("collate_fn", "shuffle", "seed", "batch_size", *FETCHING)


def check_openers(openers: Openers, sources: Sequence[DataSource], allows_more: bool) -> None:
    if not isinstance(openers, Mapping) or not openers or not all(map(callable, openers.values())):
        raise SourceError('run.sources takes a function for each source, as in {"web": lambda: '
                          "Texts(path)}. It calls one only at the sites that may read that source.")
    names = [source.name for source in sources]
    for name in names:
        if name not in openers:
            raise SourceError(f"run.sources has no function for source '{name}' of the spec.")
    if len(openers) > len(names) and not allows_more:
        raise SourceError(f"run.sources has {len(openers)} sources, but data.sources of the spec "
                          f"has {', '.join(names) or 'none'}. Name each there, with its share.")


def _hash_of(checksum: Sequence[float | str]) -> str:
    """A checksum has sums of the samples' floats. Other CPUs round their last digits."""
    crc, total, scale = checksum[0], float(checksum[1]), float(checksum[2])
    return hashed(crc, round(100 * total / (scale or 1)), f"{scale:.3g}")


class Mixture(RunLoader):
    """Each batch is full, and a source that ends begins again."""

    def __init__(self, feeds: Feeds, sources: Sequence[DataSource], openers: Openers,
                 epoch_batches: int | None, **options: Any) -> None:
        for key in options.keys() - set(OPTIONS):
            raise SourceError(f"run.sources has no option {key}. It takes {', '.join(OPTIONS)}.")
        for key, count in (("batch_size", options["batch_size"]),
                           ("epoch_batches", 1 if epoch_batches is None else epoch_batches)):
            if type(count) is not int or count < 1:
                raise SourceError(f"run.sources: {key} must be a positive integer.")
        group = feeds.peers.group
        self._mixer = Mixer(sources, group.reader, group.readers, options["batch_size"],
                            epoch_batches)
        self._openers, self._shuffle = openers, options["shuffle"]
        self._absent: set[str] = set()
        self._planned: list[str] = []       # the readers that the user was last told of
        self._step = -1                     # of the newest batch
        super().__init__(feeds, (), **options)
        self.dataset = None
        self._setup.update({"kind of data": "sources", "seed": self.recipe.seed,
                            "epoch_batches": epoch_batches})

    def _feed_of(self, recipe: Recipe, host: Host) -> MixedFeed:
        self._mixed = MixedFeed(recipe, self._mixer, {
            source.name: self._open(source.name, recipe.seed) for source in self._mixer.sources
            if source.permits(site_of(host.reader))})
        weakref.finalize(self, self._mixed.close)
        return self._mixed

    def _open(self, name: str, seed: int) -> Recipe:
        self._feeds.notices.reads_source(name)
        data = self._openers[name]()
        if isinstance(data, DataLoader):
            raise SourceError(f"the function of source '{name}' returns a DataLoader. Return its "
                              "data set, and give the options to run.sources.")
        return recipe_of(data, 1, self._shuffle, seed, seed, {})

    def data_of(self, source: str) -> Any:
        return self._mixed.rows[source].recipe.dataset

    def __iter__(self) -> Iterator[Any]:
        if self._feeds.position.kind == EPOCHS and self._mixer.epoch_batches is None:
            raise SourceError("the batches of run.sources do not end, and neither would this "
                              "epoch. Give it epoch_batches=N, or loop with run.steps().")
        return super().__iter__()

    def _take(self) -> Any:
        batch, self._step = super()._take(), self._feeds.progress.step
        if self._planned != self._mixer.readers:
            self._planned = self._mixer.readers
            self._tell_parts()
        return batch

    def _tell_parts(self) -> None:
        absent, notice = {source.name for source in self._mixer.absent()}, self._host.notice
        for name in sorted(absent - self._absent):
            notice("source_away", f"no site that may read source '{name}' takes part. The run "
                   "goes on without its data, and the other sources fill the batch")
        for name in sorted(self._absent - absent):
            notice("source_back", f"source '{name}' has its share of the batch again")
        self._absent, parts = absent, self._mixer.parts
        if any(part.weight != 1 for part in parts.values()):
            self._tell("sites_weighted", (
                "some sites have too few ranks for the shares of their sources. So that the "
                "gradient has these shares, a sample weighs "
                + ", ".join(f"{float(part.weight):.3g} at {site}" for site, part in parts.items())))

    def check_used(self) -> None:
        """At each run.average()."""
        step = self._feeds.progress.step
        if self._step != step:
            raise SourceError(f"step {step + 1} has taken no batch of run.sources. With "
                              "data.sources in the spec, each step must train on its batches.")

    def survey(self, notice: facts.Notice) -> None:
        """As Agreement does for other loaders, but only hashes leave."""
        for name, rows in self._mixed.rows.items():
            if isinstance(rows, StreamRows):
                found = {"shards": _hash_of(rows.checksum)}
                if rows.recipe.shuffle and not rows.recipe.shards:
                    notice("unused_option", f"run.sources cannot shuffle the stream '{name}'. "
                           "Shuffle inside the stream, or return viaduct.Shards")
            elif data_survey.is_wanted():
                survey = data_survey.of_samples(rows.recipe.dataset)
                # The path to a generator may have keys of the data set.
                data_survey.tell(notice, 0, data_survey.Survey(
                    {}, survey.generator and f"in source '{name}'", survey.repeats))
                found = {key: _hash_of(text.split("~")) for key, text in survey.facts.items()
                         if key != "length"}
            else:
                continue
            facts.tell(notice, "data0", {f"{name}/{key}": text for key, text in found.items()})
        if self._mixed.workers < self.num_workers:
            notice("unused_option", "run.sources uses one worker process at a site that reads a "
                   "stream, because each would have to read all of it")

    def depart(self) -> Json:
        self._follow_readers()
        return self._mixer.mark()

    def leave_out(self, samples: int, for_good: bool = False) -> None:
        self._mixer.leave_out(samples // self.recipe.units, for_good)

    def summary(self) -> dict[str, Json]:
        return {"sources": self._mixer.summary(), "epochs": None}
