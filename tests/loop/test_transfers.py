"""Both ends of a transfer in one process, with real checkpoints and a relay of queues."""
from __future__ import annotations

import os
import queue
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from test_state_files import label, trained, weights

from viaduct.common import chunks
from viaduct.common.messages import mail, place
from viaduct.common.settings import Settings
from viaduct.loop.checkpoint import fetcher
from viaduct.loop.checkpoint.restart_policy import key_of
from viaduct.loop.sync.notes import Note

PIECE_BYTES, PATIENCE_S = 256, 240


class Sites:
    def __init__(self, folder: Path) -> None:
        self.here, self.there = trained(folder / "a"), trained(folder / "b", "b", [], seed=1)
        self.here.seal()
        self.here.save()
        self.link = mock.Mock(
            servers=lambda: '{"servers": [{"slot": 0, "public": true, "address": "x"}]}')
        self.link_is_free = threading.Event()
        self.link_is_free.set()
        self.donor = fetcher.Donor(self.link, Settings(site="a", sites=("a", "b")),
                                   self.here.checkpoints, self.link_is_free)
        self.breaks_at, self.pieces = b"", 0
        self._queues: dict[object, queue.Queue[bytes]] = {}

    def post(self, here: place.Place, channel: int) -> mock.Mock:
        def line(key: bytes) -> queue.Queue[bytes]:
            return self._queues.setdefault((here.start, channel, key), queue.Queue())

        def take(sender: int, key: bytes, wait_s: float) -> tuple[int, bytes] | None:
            if key == self.breaks_at:
                raise mail.WorldLost("cut")
            try:
                body = line(key).get(timeout=wait_s)
            except queue.Empty:
                return None
            self.pieces += key.startswith(b"piece")
            return sender, body

        return mock.Mock(take=take, send=lambda _, key, body: line(key).put(body))

    def fetch(self, breaks_at: bytes = b"") -> fetcher.Fetch:
        self.breaks_at, self.pieces = breaks_at, 0
        fetch = fetcher.Fetch(self.link, Settings(site="b", sites=("a", "b")),
                              self.there.checkpoints, "a", since=key_of(label(1)), step=None)
        self.donor.hear({"b": Note({"fetch": fetch.ask})})
        return fetch


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sites]:
    made = Sites(tmp_path)
    monkeypatch.setattr("viaduct.common.messages.post.Post", made.post)
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", PIECE_BYTES)
    monkeypatch.setattr(chunks, "WINDOW_BYTES_MAX", 16 * PIECE_BYTES)
    monkeypatch.setattr(fetcher, "ESTIMATE_S", PATIENCE_S)
    yield made
    made.donor.hear({})


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_a_broken_transfer_goes_on_only_with_the_same_files(sites: Sites, tmp_path: Path,
                                                            is_rewritten: bool) -> None:
    assert sites.fetch(breaks_at=b"piece11").result(PATIENCE_S) is None
    pieces = -(-sites.there.checkpoints.unfinished.total // PIECE_BYTES)
    if is_rewritten:
        os.utime(next(tmp_path.glob("a/ckpt/*/step-*/state-*")), (1, 1))
    sites.here.seal(2)
    sites.here.save(2)
    assert sites.fetch().result(PATIENCE_S)["step"] == 1
    assert sites.pieces == (pieces if is_rewritten else pieces - 11)
    sites.there.restore(stored=True)
    assert weights(sites.there.model) == weights(sites.here.model)
    assert not sites.link.notice.called


def test_a_transfer_that_is_given_up_leaves_nothing(sites: Sites, tmp_path: Path) -> None:
    assert sites.fetch(breaks_at=b"piece11").result(PATIENCE_S) is None
    assert list(tmp_path.glob("b/ckpt/*/.new-*"))
    sites.there.checkpoints.drop_unfinished()
    assert not list(tmp_path.glob("b/ckpt/*/.new-*"))


def test_a_transfer_waits_for_a_merge_and_tells_its_time_once(
        sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "ESTIMATE_S", 0)
    sites.link_is_free.clear()
    fetch = sites.fetch()
    assert fetch.result(1) is None and not sites.pieces
    sites.link_is_free.set()
    assert fetch.result(PATIENCE_S)
    ((kind, step, text), _), = sites.link.notice.call_args_list
    assert (kind, step) == ("state_on_its_way", 1) and "kB from site a at" in text
