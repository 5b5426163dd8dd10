"""The line about the groups that cross the link, and the notice about a cheaper dimension."""
import json
import pickle
import random
import re
from pathlib import Path
from unittest import mock

import pytest
import torch
from torchrun.runs import World

from viaduct.common.messages.place import Place, Site
from viaduct.common.size_text import size_text
from viaduct.torchrun.layout import dimensions, native_calls
from viaduct.torchrun.layout.dimensions import Use

PROGRAM = Path(__file__).parent / "slow_links/layout.py"
PLACE = Place(0, (Site("a", 0, 4), Site("b", 1, 4)), 0, "", 0)
COPIES = [Use("dp", (rank, rank + 4), 1e9, calls=30) for rank in range(4)]
STAGES = Use("pp", (0, 1, 2, 3), 1e8, calls=16)


def told(workspace, *names, **options):
    """Returns the line without its shares of the time, and the notices."""
    world = World(workspace, PROGRAM, *names, ranks=(2, 2), **options)
    world.completed()
    (line,) = re.findall("viaduct: per step, the link carries (.*)", world.terminal())
    return re.sub(r", during (\d\d?|100) % of the time", "", line).split("; "), world.notices()


def test_the_advice_foretells_the_bytes_of_the_other_layout(workspace, forked):
    line, (notice,) = told(workspace / "dear", "copies", "parts")
    assert line == ["4.0 MB for 'copies' (groups like ranks 0, 2)",
                    "4 B for the group of all ranks"]
    assert "120.0 kB if 'parts' (the group of ranks 0, 1) crossed it instead of 'copies'" in notice
    assert told(workspace / "cheap", "parts", "copies") == (
        ["120.0 kB for 'parts' (groups like ranks 0, 2)", "4 B for the group of all ranks"], [])


@pytest.mark.parametrize(("between", "size"), [
    pytest.param({}, "2.0 MB", marks=pytest.mark.full),
    ({"mode": "local", "every": 4, "growth": 1}, "500.0 kB")])
def test_a_codec_and_local_steps_shrink_the_bytes(workspace, forked, between, size):
    line, notices = told(workspace, "copies", "parts",
                         sync={"between": {**between, "codec": "bf16"}})
    assert line[0].startswith(f"{size} for 'copies'")
    assert not any("crossed it" in each for each in notices)


def test_growing_rounds_get_an_early_line_too(workspace, forked):
    world = World(workspace, PROGRAM, "copies", "parts", ranks=(2, 2),
                  sync={"between": {"mode": "local", "every": 2, "growth": 6}})
    world.completed(STEPS="16")
    early, late = re.findall("viaduct: per step, the link carries (.*)", world.terminal())
    assert early.startswith("4.0 MB for 'copies'") and early.endswith("to 2 steps by step 12")
    assert late.startswith("2.0 MB for 'copies'") and late.endswith("of the time")


@pytest.mark.parametrize(("uses", "is_advised"), [
    ([*COPIES, STAGES], True),
    ([*COPIES, STAGES._replace(site_bytes=1.5e9)], False),      # it saves little
    ([*COPIES, STAGES._replace(calls=500)], False),             # each would wait for the link
    ([*COPIES, STAGES, Use("shard", STAGES.ranks, 6e9)], False),    # that would cross with it
    ([*COPIES, STAGES._replace(ranks=(0, 1))], False),          # only some ranks have such a group
    ([Use("", tuple(range(8)), 4e9, calls=30), STAGES], False),     # all ranks always cross
    ([STAGES], False)])
def test_only_a_real_gain_is_advised(uses, is_advised):
    assert bool(dimensions.advice(dimensions.add_up(uses, PLACE), PLACE)) == is_advised


def test_a_sum_counts_once_for_a_site_and_a_message_for_each_rank():
    uses = [Use("", tuple(range(8)), 1000, 100, 10, 1, rank / 10) for rank in range(4)]
    assert dimensions.description(dimensions.add_up(uses, PLACE), PLACE).endswith(
        "1.4 kB for the group of all ranks, during 30 % of the time")


@pytest.mark.parametrize(("kept", "uses"), [(3, [Use("tp", (0, 1), 60, calls=3)]), (2, [])])
def test_a_recorder_that_has_dropped_calls_gives_no_count(monkeypatch, kept, uses):
    group, entries = type("Group", (), {"group_name": "1", "group_desc": "mesh_tp"}), []
    monkeypatch.setitem(torch.distributed.distributed_c10d._world.pg_group_ranks, group, [0, 1])
    # new_group() leaves this entry at the ranks that are no members.
    monkeypatch.setitem(torch.distributed.distributed_c10d._world.pg_group_ranks, -100, [2, 3])
    monkeypatch.setattr(native_calls, "patches", mock.Mock())
    monkeypatch.setattr(torch._C._distributed_c10d, "_dump_nccl_trace",
                        lambda *_: pickle.dumps({"entries": entries[-kept:]}), raising=False)
    calls = native_calls.NativeCalls(PLACE)
    entries += [{"record_id": number, "process_group": ("1", ""), "input_sizes": [[2, 5]],
                 "input_dtypes": ["Half"], "output_sizes": [], "output_dtypes": [],
                 "profiling_name": "nccl:all_reduce"} for number in range(3)]
    assert calls.finish() == uses


def test_damaged_counts_raise_nothing():
    body, chance, refused = dimensions.encode([*COPIES, STAGES]), random.Random(0), 0
    assert dimensions.decode(body, 8) == [*COPIES, STAGES]
    for _ in range(2000):
        rows = json.loads(body)
        chance.choice(rows)[chance.randrange(7)] = chance.choice(
            [None, [], [9], [1], [0, 0], "x", -1, 0, 1e999, {}, 10**400])
        damaged = bytearray(json.dumps(rows).encode())
        damaged[chance.randrange(len(damaged))] ^= chance.choice([0, chance.randrange(256)])
        found = dimensions.add_up(dimensions.decode(bytes(damaged), 8), PLACE)
        assert dimensions.description(found, PLACE) or not dimensions.advice(found, PLACE)
        refused += not found
    assert 0 < refused < 2000


def test_sizes_have_the_text_that_c_gives(root):
    lines = (root / "tests/fixtures/sizes.txt").read_text().splitlines()
    sizes, texts = zip(*(line.split(" ", 1) for line in lines))
    assert tuple(size_text(float(size)) for size in sizes) == texts
