"""The pure parts of small calls. tests/long/test_small_calls_runs.py has whole runs."""
import json
import re

import pytest
import torch

from viaduct.torchrun.gradients.small_calls import bill, known, origins
from viaduct.torchrun.gradients.small_calls.ballots import Ballots


def entries_of(text):
    return json.loads(re.search(r"keep_inside: (\[.*\])", text)[1])


def test_a_vote_counts_from_the_next_sum_on():
    ballots = Ballots()
    ballots.vote("lost", 3)
    ballots.vote("won", 3)
    ballots.vote("won", 3).is_unanimous = True
    assert not ballots.is_agreed("won", 3)
    assert ballots.is_agreed("won", 4) and not ballots.is_agreed("lost", 4)


@pytest.mark.parametrize(("here", "places", "total"), [
    ([7], 1, 14), ([7, 2], 1, 14), ([7, 2, 2], 5, 29), ([5, 4], 4, 27), ([0, 0], 2, 2)])
def test_a_count_is_scaled_to_all_ranks(here, places, total):
    filled = known.counts(torch.tensor(here)[:, None], places)
    assert filled.shape == (places, 1) and sum(here) + filled.sum() == total


def test_only_a_change_of_the_code_makes_another_caller():
    lines = ["def f(x):\n", "    return x\n"]
    assert origins.digest(lines) == origins.digest([lines[0], "\n", "    # why\n", lines[1]])
    assert origins.digest(lines) != origins.digest([lines[0], "    return -x\n"])


def test_a_long_notice_names_all_calls_and_has_a_whole_line():
    items = [bill.Item("all_gather", f"some/library/file_{n}.py:{n}",
                       f"some/library/file_{n}.py:function@abcdef", 4, n / 100) for n in range(30)]
    texts = bill.texts(items, ["mine.py:log"])
    assert max(len(each.encode()) for each in texts) <= bill.NOTICE_BYTES
    assert all(f"{each.line} (4 calls; " in " ".join(texts) for each in items)
    entries = entries_of(texts[-1])
    assert entries[0] == "mine.py:log" and items[-1].name in entries
    assert len(entries) <= bill.ENTRIES_MAX
