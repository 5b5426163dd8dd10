"""The readers of a run in one process, in place of the run and its exchanges."""
import json

from viaduct.loop.data.loader import Loader

END = object()


def through_json(value):
    return json.loads(json.dumps(value, allow_nan=False))


class Waits(Exception):
    """An exchange lacks other readers. The caller asks for the batch again."""


class Host:
    seed = 7

    def __init__(self, readers=("a/0",), reader="a/0"):
        self.readers, self.reader = list(readers), reader
        self.notices, self.said, self.answer = [], None, None

    def settle(self):
        pass

    def boundary(self):
        pass

    def agree(self, value):
        if self.answer is None:
            self.said = through_json(value)
            raise Waits
        answer, self.answer = self.answer, None
        return answer

    def notice(self, kind, text):
        self.notices.append(kind)


def names(count):
    return [f"site/{i}" for i in range(count)]


class Readers:
    """make(host) gives each reader its loader."""

    def __init__(self, readers, make):
        self.make, self.agreements = make, 0
        self.loaders = {name: make(Host(readers, name)) for name in readers}
        self.iterators = {}

    @classmethod
    def of(cls, count, data, **options):
        return cls(names(count), lambda host: Loader(host, data, **options))

    @property
    def first(self):
        return next(iter(self.loaders.values()))

    def begin(self):
        self.iterators = {name: iter(loader) for name, loader in self.loaders.items()}

    def next(self):
        """A batch of each reader, or None at the end of the pass."""
        for _ in range(200):
            batches = {}
            for name, iterator in self.iterators.items():
                try:
                    batches[name] = next(iterator, END)
                except Waits:
                    pass
            if batches:
                assert len(batches) == len(self.iterators), "only some readers exchange"
                ends = {batch is END for batch in batches.values()}
                assert len(ends) == 1, "the readers have different numbers of batches"
                return None if ends == {True} else batches
            hosts = [self.loaders[name]._host for name in self.iterators]
            for host in hosts:
                host.answer = {other.reader: other.said for other in hosts}
            self.agreements += 1
        raise AssertionError("the readers do not come to an agreement")

    def cycle(self):
        """As next() of `while True: yield from loader`."""
        batches = self.next() if self.iterators else None
        if batches is None:
            self.begin()
            batches = self.next()
        return batches

    def lose(self, gone):
        """The others learn of it in their next exchange."""
        for name in gone:
            del self.loaders[name]
            self.iterators.pop(name, None)

    def commit(self):
        notes = through_json({name: loader.note() for name, loader in self.loaders.items()})
        for loader in self.loaders.values():
            loader.commit(notes)

    def regroup(self, readers, restart=False):
        """Newcomers, and with `restart` all, begin from the state of the first reader."""
        state, old = through_json(self.first.state_dict()), self.loaders
        was_open, iterators = bool(self.iterators), self.iterators
        self.loaders, self.iterators = {}, {}
        for name in readers:
            if name in old and not restart:
                loader = old[name]
                loader._host.readers = list(readers)
            else:
                loader = self.make(Host(readers, name))
                loader.load_state_dict(state)
            loader.regroup()
            self.loaders[name] = loader
            if was_open:
                self.iterators[name] = iterators[name] if loader is old.get(name) else iter(loader)

    def restart(self):
        self.regroup(list(self.loaders), restart=True)

    def whole_pass(self, restart_every=0):
        """The batches by reader, with a commit after each."""
        self.begin()
        taken = {name: [] for name in self.loaders}
        while (batches := self.next()) is not None:
            for name, batch in batches.items():
                taken[name].append(batch)
            self.commit()
            if restart_every and self.first.position % restart_every == 0:
                self.restart()
        self.iterators = {}
        self.commit()
        return list(taken.values())


def rows_of(taken):
    return [row for batches in taken for batch in batches for row in batch]
