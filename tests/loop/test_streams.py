"""Streams of the real `datasets` and `webdataset`, from local files."""
import collections
import itertools
import json

import pytest
import torch
from readers import Host, Readers, names, rows_of
from torch.utils.data import DataLoader, IterableDataset

from viaduct.loop.data.loader import Loader
from viaduct.loop.data.shard_formats import Shards
from viaduct.loop.errors import DataError

SIZES = [40, 7, 33, 25, 1, 38]
FILES = [range(end - size, end) for size, end in zip(SIZES, itertools.accumulate(SIZES))]
ALL = list(range(sum(SIZES)))


@pytest.fixture(scope="module")
def texts(frameworks, tmp_path_factory):
    import datasets

    folder = tmp_path_factory.mktemp("texts")
    for number, rows in enumerate(FILES):
        (folder / f"{number}.jsonl").write_text("".join(json.dumps({"id": i}) + "\n" for i in rows))
    return datasets.load_dataset("json", data_files=sorted(map(str, folder.iterdir())),
                                 split="train", streaming=True, cache_dir=str(folder / "cache"))


@pytest.fixture(scope="module")
def tars(frameworks, tmp_path_factory):
    import webdataset

    folder = tmp_path_factory.mktemp("tars")
    for number, rows in enumerate(FILES):
        with webdataset.TarWriter(str(folder / f"{number}.tar")) as tar:
            for i in rows:
                tar.write({"__key__": f"{i:04}", "cls": i})
    return lambda **options: webdataset.WebDataset(f"{folder}/{{0..5}}.tar",
                                                   **{"shardshuffle": False, **options})


def ids(rows):
    return [row["id"] for row in rows]


def first_fields(rows):
    return [row[0] for row in rows]


def check_passes(make, expected, restart_every=5):
    """Each row once in each pass, in another order, and the same batches with restarts."""
    calm, disturbed = Readers(names(3), make), Readers(names(3), make)
    passes = [calm.whole_pass() for _ in range(2)]
    assert passes[0] != passes[1]
    for taken in passes:
        assert sorted(rows_of(taken)) == expected
        assert disturbed.whole_pass(restart_every) == taken
    assert calm.first.ledger() == {"passes": 2, "missing": 0, "duplicated": 0}


def check_lost_site(make, expected):
    readers, rows = Readers(names(3), make), []
    for step in range(3):
        batches = readers.cycle()
        readers.lose(["site/1"] * (step == 2))
        readers.commit()
        rows += [row for name in readers.loaders for row in batches[name]]
    readers.regroup(list(readers.loaders))
    while batches := readers.next():
        rows += sum(batches.values(), [])
    assert sorted(rows) == expected


def test_hugging_face_shuffled_and_mapped(texts):
    def make(host):
        data = texts.shuffle(seed=1, buffer_size=20).map(lambda row: {"id": row["id"] + 1000})
        return Loader(host, data, batch_size=4, collate_fn=ids, by_shards=True)

    check_passes(make, [i + 1000 for i in ALL])
    check_lost_site(make, [i + 1000 for i in ALL])


def test_hugging_face_packed(texts):
    def pack(rows):
        tokens = [token for i in rows["id"] for token in [i] * (1 + i % 3)]
        return {"id": [tokens[first:first + 4] for first in range(0, len(tokens), 4)]}

    data = texts.map(pack, batched=True, batch_size=16)
    check_passes(lambda host: Loader(host, data, 2, shuffle=True, collate_fn=ids, by_shards=True),
                 sorted(row["id"] for i in range(len(FILES)) for row in data.shard(len(FILES), i)))


def test_hugging_face_with_workers(texts):
    data = DataLoader(texts.shuffle(seed=1), batch_size=8, num_workers=2, collate_fn=ids)
    assert sorted(rows_of(Readers.of(1, data).whole_pass())) == ALL


def test_hugging_face_stages_that_span_shards_keep_their_meaning(texts):
    numbered = texts.map(lambda row, index: {"id": index}, with_indices=True)
    for data, expected in (texts.skip(30).take(60), ALL[30:90]), (numbered, ALL):
        readers = Readers.of(3, data, batch_size=8, collate_fn=ids)
        assert [sum(batches, []) for batches in readers.whole_pass(restart_every=2)] == [
            expected[rank::3] for rank in range(3)]
    assert readers.first._host.notices == ["whole_stream"]


def test_hugging_face_mistakes(texts):
    from datasets.distributed import split_dataset_by_node

    with pytest.raises(DataError, match="remove split_dataset_by_node"):
        Loader(Host(), split_dataset_by_node(texts, 0, 2))
    with pytest.raises(DataError, match="order and seed"):
        Readers(names(2), lambda host: Loader(host, texts.shuffle())).cycle()


def test_web_dataset(tars):
    import webdataset

    def make(host):
        data = tars(shardshuffle=10, nodesplitter=webdataset.split_by_node)
        return Loader(host, data.shuffle(20).decode().to_tuple("cls"), 4, collate_fn=first_fields)

    check_passes(make, ALL)
    check_lost_site(make, ALL)


def test_web_dataset_in_order_with_its_own_batches(tars):
    data = tars().decode().to_tuple("cls").batched(50)
    assert [batch[0].tolist() for batch in Loader(Host(), data, batch_size=None)] == [
        list(rows) for rows in FILES]


def test_web_dataset_mistakes(tars):
    for data in tars(resampled=True), tars().with_epoch(10):
        with pytest.raises(DataError, match="remove resampled"):
            Loader(Host(), data)


class Numbers(IterableDataset):
    def __iter__(self):
        return ({"id": i % len(ALL)} for i in itertools.count())


def test_infinite_streams(texts, tars):
    for data, collate in [(Numbers(), ids), (texts.repeat(None), ids),
                          (tars().decode().to_tuple("cls").repeat(), first_fields)]:
        readers = Readers.of(2, data, batch_size=8, collate_fn=collate)
        counts = collections.Counter()
        readers.begin()
        for step in range(2 * len(ALL) // 16):
            counts.update(sum(readers.next().values(), []))
            readers.commit()
            if step % 8 == 3:
                readers.restart()
        assert counts == dict.fromkeys(ALL, 2) and readers.next()


def counting(reads):
    def read(shard, seed):
        for row in range(100):
            reads[shard] += 1
            yield 100 * shard + row
    return Shards(range(24), read)


def test_readers_read_only_their_shards_and_rarely_exchange():
    reads = collections.Counter()
    readers = Readers.of(4, counting(reads), batch_size=2, collate_fn=list)
    assert sorted(rows_of(readers.whole_pass())) == list(range(2400))
    assert [reads[shard] for shard in range(1, 24)] == [100] * 23
    assert reads[0] < 120       # all compare its first row
    assert readers.agreements <= 2


def test_a_restart_reads_one_shard_again():
    reads = collections.Counter()
    readers = Readers.of(2, counting(reads), batch_size=2)
    for _ in range(270):
        readers.cycle()
        readers.commit()
    reads.clear()
    readers.restart()
    readers.cycle()
    readers.commit()
    assert set(reads) == {10, 11}


def test_workers_read_shards_side_by_side_and_a_resume_may_have_none():
    table = torch.arange(len(ALL))
    data = Shards(FILES, lambda shard, seed: (table[i] for i in shard))
    readers = Readers.of(1, data, batch_size=32, num_workers=3)
    rows = readers.cycle()["site/0"].tolist()
    assert rows == [*FILES[0][:16], *FILES[1], *FILES[2][:9]]
    readers.commit()
    readers.make = lambda host: Loader(host, data, batch_size=8)
    readers.restart()
    assert sorted(rows + torch.cat(list(readers.iterators["site/0"])).tolist()) == ALL
