"""data.sources without a run: shares, the book, the feed, what may leave, and the spec."""
import collections
import itertools
import json
import os
import random
from fractions import Fraction

import harness
import pytest
import torch

import viaduct
from viaduct.common.settings import DataSource
from viaduct.loop.checks.egress import Egress
from viaduct.loop.data import source_quotas
from viaduct.loop.data.options import recipe_of
from viaduct.loop.data.source_batches import MixedFeed
from viaduct.loop.data.source_sampler import Mixer, site_of
from viaduct.loop.errors import SourceError

SEED = int(os.environ.get("VIADUCT_TEST_SEED", 1))


def random_spec(draw, most_sites):
    ranks = {name: draw.randint(1, 3) for name in "abcdefgh"[:draw.randint(1, most_sites)]}
    sources = []
    while not all(any(each.permits(site) for each in sources) for site in ranks) or (
            draw.random() < 0.5):
        sites = tuple(draw.sample(list(ranks), draw.randint(0, len(ranks))))
        sources.append(DataSource(f"s{len(sources)}", draw.randint(1, 20), sites, waits=False))
    return ranks, sources


def test_the_parts_add_up_to_the_shares():
    draw = random.Random(SEED)
    for _ in range(200):
        ranks, sources = random_spec(draw, 8)
        parts = source_quotas.parts(sources, list(ranks.items()))
        assert all(part.weight > 0 and sum(part.mix.values()) == 1 for part in parts.values())
        for source in sources:
            reading = [site for site in ranks if source.name in parts[site].mix]
            assert all(map(source.permits, reading))
            assert sum(ranks[site] * parts[site].weight * parts[site].mix[source.name]
                       for site in reading) / sum(ranks.values()) == Fraction(
                           source.share, sum(each.share for each in sources))
            # Else a lighter site could take some of it, and the weights would be more even.
            assert {parts[site].weight for site in reading} == {
                min(parts[site].weight for site in filter(source.permits, ranks))}


def test_fractions_of_a_sample_even_out():
    mix = {"a": Fraction(1, 100), "b": Fraction(1, 3), "c": Fraction(197, 300)}
    batches = [source_quotas.counts(mix, 8, number) for number in range(3000)]
    assert {sum(batch.values()) for batch in batches} == {8}
    for name, part in mix.items():
        assert all(abs(batch[name] - 8 * part) < 1 for batch in batches)
        assert abs(sum(batch[name] for batch in batches) - 3000 * 8 * part) < 5


class Stream(torch.utils.data.IterableDataset):
    """Its epochs differ in length."""

    def __init__(self, name):
        self.name, self.epoch = name, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return ((self.name, (self.epoch, i)) for i in range(9 + self.epoch % 3))


def feed_of(sources, reader, readers, length=7):
    opened = {each.name: recipe_of(Stream(each.name) if i % 2 else [
        (each.name, k) for k in range(length)], 1, None, 0, 0, {})
        for i, each in enumerate(sources) if each.permits(site_of(reader))}
    return MixedFeed(recipe_of((), 3, None, 0, 0, {"collate_fn": list}),
                     Mixer(sources, reader, readers, 3, None), opened)


@pytest.mark.parametrize("seed", range(SEED, SEED + 20))
def test_each_sample_counts_once_whoever_goes_and_comes(seed):
    """Sites are lost inside rounds. One that comes takes the book of any other."""
    draw = random.Random(seed)
    ranks, sources = random_spec(draw, 4)
    everyone = [f"{site}/{i}" for site, count in ranks.items() for i in range(count)]
    feeds = {reader: feed_of(sources, reader, everyone) for reader in everyone}
    trained = collections.Counter()

    def some(readers):
        sites = sorted(set(map(site_of, readers)))
        chosen = draw.sample(sites, draw.randint(1, len(sites)))
        return [reader for reader in readers if site_of(reader) in chosen]

    for turn in itertools.count():
        calm, steps = turn >= 8, draw.randint(1, 3)
        taken = {reader: [row for _ in range(steps) for row in feed.take()[0]]
                 for reader, feed in feeds.items()}
        notes = {reader: feeds[reader].book.note() for reader in (feeds if calm else some(feeds))}
        for reader in notes:
            feeds[reader].book.commit(notes)
            assert len(taken[reader]) == 3 * steps
            trained.update(taken[reader])
        book = feeds[draw.choice(list(notes))].book
        if calm and not any(queue.returned for queue in book.queues.values()):
            break
        state, readers = json.dumps(book.state()), everyone if calm else some(everyone)
        feeds = {reader: feeds[reader] if reader in notes else feed_of(sources, reader, readers)
                 for reader in readers}
        for reader, feed in feeds.items():
            if reader not in notes:
                feed.book.load(json.loads(state))
            feed.book.regroup(readers)
    wanted = collections.Counter()
    for i, told in enumerate(book.summary()):
        rows = (((epoch, k) for epoch in itertools.count() for k in range(9 + epoch % 3)) if i % 2
                else itertools.cycle(range(7)))
        wanted.update((told["name"], row) for row in itertools.islice(rows, told["samples"]))
    assert trained == wanted


def test_the_book_refuses_other_data():
    sources, readers = [DataSource("s", 1, ("a", "b")), DataSource("t")], ["a/0", "b/0", "c/0"]
    books = {reader: feed_of(sources, reader, readers, length).book
             for reader, length in zip(readers, (7, 8, 0))}
    notes = {reader: book.note() for reader, book in books.items()}
    with pytest.raises(SourceError, match="8 samples instead of 7"):
        books["a/0"].commit(notes)
    with pytest.raises(SourceError, match="8 samples instead of 7"):
        books["b/0"].load(books["a/0"].state())


class Rows(torch.utils.data.IterableDataset):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(range(self.count))


def test_streams_that_begin_alike_must_end_alike():
    lengths = {"a/0": 30, "b/0": 32}
    feeds = [MixedFeed(recipe_of((), 3, None, 0, 0, {}),
                       Mixer([DataSource("s")], reader, list(lengths), 3, None),
                       {"s": recipe_of(Rows(count), 1, None, 0, 0, {})})
             for reader, count in lengths.items()]
    for feed in feeds * 6:
        feed.take()
    with pytest.raises(SourceError, match="another number of rows"):
        feeds[0].book.commit({feed.book.reader: feed.book.note() for feed in feeds})


def test_a_script_alone_mixes_equal_shares_in_epochs():
    model, seen = torch.nn.Linear(1, 1), []
    run = viaduct.join(model)
    with pytest.raises(SourceError, match="a function for each source"):
        run.sources({"a": [1, 2]}, 4)
    loader = run.sources({"a": lambda: range(9), "b": lambda: range(10, 16)}, 4, shuffle=True,
                         epoch_batches=3)
    for _ in run.epochs(3):
        for batch in loader:
            seen += batch.tolist()
            model(batch.float()[:, None]).sum().backward()
            run.average()
    run.leave()
    first = [number for number in seen if number < 10]
    assert sorted(first[:9]) == sorted(first[9:]) == list(range(9)) and first[:9] != first[9:]
    assert len(loader) == 3 and len(seen) == 36


def test_state_that_could_hold_samples_is_refused():
    egress, model = Egress(["a b c d e best phase replay warm"]), torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    egress.check_state({"a": [model, optimizer], "b": torch.optim.lr_scheduler.StepLR(optimizer, 1),
                        "c": {"best": torch.tensor(1.0), "phase": "warm"},
                        "d": torch.amp.GradScaler("cpu"), "e": torch.Generator()})
    for value in ([], [1, 2], torch.zeros(2), b"x", "Qx", {"Qx": 1}, {"best": "80331"},
                  collections.deque(), torch.zeros(2).numpy(), dict.fromkeys(range(100), 1)):
        with pytest.raises(SourceError, match="could hold samples"):
            egress.check_state({"replay": value})
    egress.shareable.add("replay")
    egress.check_state({"replay": [1, 2]})


@pytest.mark.parametrize("workers", [0, 2])
def test_outside_a_run_sources_are_a_stream(workers):
    data = viaduct.Sources({"a": lambda: range(2), "b": lambda: range(10, 20)}, shuffle=False,
                           epoch_samples=5)
    loader = torch.utils.data.DataLoader(data, None, num_workers=workers,
                                         persistent_workers=workers > 0)
    assert list(loader) == [0, 10, 1, 11, 0]
    data.set_epoch(1)
    assert list(loader) == [12, 1, 13, 0, 14]
    with pytest.raises(SourceError, match="a function for each source"):
        viaduct.Sources({"a": range(2)})
    with pytest.raises(SourceError, match="positive integer"):
        viaduct.Sources({"a": list}, epoch_samples=0)


def test_a_framework_is_refused(monkeypatch):
    monkeypatch.setenv("VIADUCT_LOOP", json.dumps({
        "sites": ["a"], "ranks": [1], "between": {"mode": "sync"},
        "checkpoint": dict.fromkeys(("every", "keep", "ram_every")),
        "train": dict.fromkeys(("batch", "epochs", "steps")),
        "sources": [{"name": "web", "share": 1, "residency": [], "waits": True}]}))
    with pytest.raises(SourceError, match="needs a loop of your own"):
        viaduct.adapt(type("SFTTrainer", (type("Trainer", (), {"__module__": "transformers"}),),
                           {"__module__": "trl.trainer"}))
    with pytest.raises(SourceError, match="needs a loop of your own"):
        viaduct.LightningStrategy()


@pytest.mark.parametrize(("override", "code", "told"), [
    ("name=a", 0, "shares the run directory"),
    ("parallel=null", 2, "a lane can move to any site"),
    ("data.residency=[clinic]", 2, "takes only the key `sources`"),
    ("data.sources.0.residency=[clinc]", 2, "did you mean 'clinic'?"),
    ("data.sources.0.residency=[]", 2, "0 entries"),
    ("data.sources.0={name: a, share: 1, residency: }", 2, "would let every site read"),
    ("data.sources.0.share=0", 2, "share"),
    ("data.sources=[1]", 2, "a map"),
    ("data.sources.0.name=web", 2, "two sources"),
    ("data.sources.1.residency=[clinic]", 2, "site 'cloud' may read none"),
    ("export.prune={}", 2, "the recovery run reads the same samples")])
def test_the_spec(tmp_path, override, code, told):
    (tmp_path / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "job", "parallel": "script", "worker": {"program": __file__},
        "sites": [{"name": "clinic"}, {"name": "cloud"}],
        "data": {"sources": [{"name": "patients", "residency": ["clinic"], "share": 1},
                             {"name": "web", "share": 3}]}}))
    result = harness.viaduct("validate", tmp_path / "job.yaml", override)
    assert result.returncode == code and told in result.stderr + result.stdout, result.stderr


def test_a_built_in_run_keeps_its_residency_and_exports_no_samples(workspace):
    spec = harness.tiny_spec(workspace, sites=[{"name": "a"}])
    done = harness.run(spec, workspace / "run", "data.residency=[a]",
                       f"export={{quantize: {{}}, registry: {workspace}/models}}")
    assert done.returncode == 0, done.stderr
    assert list(workspace.glob("models/**/model.onnx")) and not list(workspace.rglob("images.idx"))
    more = harness.run(workspace / "run/spec.yaml", workspace / "run", "--resume",
                       "sites=[{name: a}, {name: b}]")
    assert more.returncode == 2 and "site 'b' may not read the data" in more.stderr
