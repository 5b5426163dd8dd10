"""Damaged forms of what programs read from other sites: each is refused, or keeps a rule."""
import contextlib
import json
import math
import random
import zlib
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from fuzz.damage import TRIES, changed, feed, forms, spliced

from viaduct.common.record import format as record
from viaduct.compress.needs import ExportError
from viaduct.errors import TrainingError, ViaductError
from viaduct.loop.checkpoint import fetcher, transfer
from viaduct.loop.checkpoint.entry import Entry
from viaduct.loop.sync import notes
from viaduct.loop.sync.exchange.group import Result
from viaduct.loop.sync.merges.health import Health, is_void
from viaduct.loop.sync.sites import roster
from viaduct.torchrun.export import choice
from viaduct.torchrun.export.recorder import Recorder
from viaduct.torchrun.export.trained import Comparison
from viaduct.torchrun.folder.contents import blocks
from viaduct.torchrun.lending import courier

LABEL = {"generation": 1, "round": 5, "step": 8}


def with_length(text: bytes) -> bytes:
    return len(text).to_bytes(8, "little") + text


def test_the_head_of_a_fetch_names_the_checkpoint_that_was_asked_for(seed: int) -> None:
    def target(data: bytes) -> None:
        label, total, mark = fetcher.read_head(data, {"donor": "a", "since": (1, 4, 6), "step": 8})
        assert (label["generation"], label["step"]) == (1, 8) and label["round"] >= 4
        assert type(total) is int and total > 0 and len(mark) <= 64

    feed(forms({"label": LABEL, "total": 9, "mark": "ab"}, seed), target)


def test_the_blocks_of_a_piece_are_rows_of_sizes(seed: int) -> None:
    def target(rows: object) -> None:
        for offset, size_bytes, crc in blocks.decode_numbers(rows, 3):
            assert all(type(each) is int and 0 <= each < 1 << 63
                       for each in (offset, size_bytes, crc))

    dice = random.Random(seed)
    feed((changed([[0, 70, 5], [70, 9, 1]], dice) for _ in range(TRIES)), target)


def test_the_pieces_of_a_fetch_stay_in_their_folder(seed: int, tmp_path: Path) -> None:
    def target(data: bytes) -> None:
        unpacker = transfer.Unpacker(tmp_path / "in", LABEL, len(data) + 1, "")
        try:
            assert not any(unpacker.take(data[at:at + 50]) for at in range(0, len(data), 50))
        finally:
            assert list(tmp_path.iterdir()) == [unpacker.folder]
            assert all(transfer.NAME.fullmatch(each.name) for each in unpacker.folder.iterdir())

    files = [["part-0a.h5", 3], ["state-0.safetensors", 2], ["manifest.json", 2]]
    feed(forms(files, seed, lambda text: with_length(text) + b"abcde{"), target)


def test_a_rest_that_is_taken_also_opens(seed: int) -> None:
    tree = {"parameters": {"w": ["float32", [2], [0], [2], None], "f": [0, 0, 0, 0, [7]]}}
    header = {"format": 1, "rank": 0, "size": 1, "site": "a", "label": LABEL, "tree": tree,
              "tensors": [["x", "uint8", [2], [0], [2], "state", 0]], "equal": ["parameters/w"],
              "older": {"m": ["float32", [2]]}, "base_keys": {"m": "n"},
              "made": {"copy": ["parameters/w", "float32"]}}
    base = SimpleNamespace(trees={0: tree}, close=lambda: None, _held={},
                           has=lambda *kind: kind == ("n", "float32", (2,)))

    def wrap(text: bytes) -> bytes:
        data = with_length(zlib.compress(text)) + b"\7\11"
        return notes.encode([notes.Note({"kind": "rest"}, data)])

    def target(data: bytes) -> None:
        entry = Entry(SimpleNamespace(rank=0, size=1), LABEL, lambda: base,
                      tensors={"parameters/w": torch.ones(2)}, hashes={}, base_points=[])
        if not entry.take(data):
            source = entry.open()
            for file in source.files:
                assert all(len(b"".join(file.chunks(piece))) == piece.size_bytes
                           for piece in file.pieces)
            source.close()

    feed(forms(header, seed, wrap), target)
    with pytest.raises(ViaductError):
        target(b"")


def test_a_record_of_rounds_means_what_it_says(seed: int) -> None:
    whole = b"0/start/a+b 4/drop/b 8/merge/a 20/meet/a+b@10:a:a 24/void/a 30/weights/00ff"
    dice = random.Random(seed)

    def target(text: str) -> None:
        lines = roster.to_replay(text, "ab")
        assert roster.parse(" ".join(map(str, lines))) == lines
        replay = roster.Roster("", lines)
        for step in 0, 8, 20:
            base = roster.next_base(lines, "b", step)
            assert base is None or str(base) in text
            assert not replay.meets(step) or f"{step}/meet/" in text
            assert not replay.lacks("b", step, "merge") or any(
                line.step <= step and line.sites.get("b") != "" for line in lines)

    feed((spliced(whole, dice).decode("latin-1") for _ in range(TRIES)), target, ValueError)


def test_all_sites_draw_one_verdict_from_any_fault_notes(seed: int) -> None:
    """A faulty site tells any numbers, but its program still gives them the right form."""
    dice, sites, unused = random.Random(seed), "abc", mock.Mock()

    def note() -> notes.Note:
        norm = dice.choice((0.0, -1.0, 1.0, 4.0, 1e300, math.inf, math.nan))
        told = dice.choice(({}, {"grown": "text"}, {"fault": ["text", dice.random() < 0.5]}))
        told["round"] = [norm, dice.randrange(2), dice.randrange(9)]
        return notes.Note({"kind": "merge", "step": 8, **told})

    def verdict(site: str, result: Result) -> tuple[object, ...]:
        record = roster.Roster("0/start/a+b+c")
        group = SimpleNamespace(name=site, members=[(name, 1) for name in sites], site=unused)
        settings = SimpleNamespace(rolls_back=False, overrules=True)
        judged = Health(settings, {}, {}, group=group, progress=unused,
                        notices=unused, metrics=unused, roster=record, writes=unused,
                        shares_buffers=False).judge(result)
        assert all({"fault", "grown"} & result.sites[each].fields.keys() for each in judged.faults)
        return judged.faults, is_void(judged), roster.parse(record.text)

    def target(data: bytes) -> None:
        told = dict(zip(sites, notes.decode(data)))
        result = Result(told, {f"{site}/0": each.fields for site, each in told.items()}, [], None)
        assert verdict("a", result) == verdict("b", result) == verdict("c", result)

    feed((notes.encode([note() for _ in sites]) for _ in range(TRIES)), target, TrainingError)


def test_only_a_whole_value_of_a_lender_reaches_the_unpickler(seed: int) -> None:
    dice = random.Random(seed)

    def damaged() -> list[tuple[bytes, bytes]]:
        pieces = list(courier.split(dice.randbytes(dice.randrange(90))))
        for _ in range(dice.randrange(3)):
            at = dice.randrange(len(pieces))
            kind, body = pieces[at]
            pieces[at] = kind, spliced(body, dice) if body else dice.randbytes(9)
        return pieces

    def target(pieces: list[tuple[bytes, bytes]]) -> None:
        taken: list[tuple[bytes, bytes]] = []

        def piece(kind: bytes) -> bytearray:
            """After the last piece, a sender goes on for ever."""
            own = [body for its, body in pieces[len(taken):] if its == kind]
            taken.append((kind, own[0] if own else bytes(32 if kind == courier.BULK else 16)))
            assert sum(len(body) for _, body in taken[:-1]) < courier.SIZE_BYTES + 100
            return bytearray(taken[-1][1])

        data = courier.join(piece)
        assert len(data) <= 100 and list(courier.split(bytes(data))) == taken

    with mock.patch.multiple(courier, URGENT_BYTES_MAX=16, BODY_BYTES_MAX=32, VALUE_BYTES_MAX=100):
        feed((damaged() for _ in range(TRIES)), target, ValueError)


def test_a_record_that_is_taken_can_be_compared(seed: int) -> None:
    model, stored = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2)), []
    recorder = Recorder(0, False, stored.append, int)
    recorder.before_step(torch.optim.SGD(model[0].parameters(), 1))
    valid = record.decode(stored[0])

    def target(data: bytes) -> None:
        saved = choice.Saved("model.pt", "bare", choice.Written(1, 0))
        comparison = Comparison([record.decode(data), valid], saved)
        with contextlib.suppress(ExportError):
            comparison.of_module(model, ())

    feed(forms(json.loads(stored[0]), seed), target, ValueError)
