"""One of three sites behind gateways follows, and enters the loop of a framework."""
from __future__ import annotations

import collections
import json
from collections.abc import Iterator
from pathlib import Path

import own_runs
import pytest
from loop import forks


@pytest.fixture(scope="module")
def socket(frameworks: None) -> Iterator[str]:
    with forks.server("transformers.trainer", "lightning.pytorch", "warm_loop") as path:
        yield path


def repeated_rows(folder: Path) -> int:
    """132 rows fill the steps of three sites. In an epoch of two, Accelerate repeats 4."""
    record = next(folder.rglob("rounds.txt")).read_text()
    missed_step = int(record.split()[1].partition("/")[0])
    lines = map(json.loads, (folder / "rows.jsonl").read_text().splitlines())
    counts = collections.Counter(row for site, step, rows in lines for row in rows
                                 if site != "a" or not missed_step - 4 < step <= 6)
    repeated = sum(counts.values()) - 5 * 132
    assert len(counts) == 132 and min(counts.values()) == 5, record
    assert repeated in range(0, 17, 4), record
    return repeated


@pytest.mark.parametrize("framework", [
    "trainer", "lightning", pytest.param("accelerate", marks=pytest.mark.full)])
def test_a_follower_has_the_counters_of_the_others(socket: str, workspace: Path,
                                                   framework: str) -> None:
    spec = own_runs.write_spec(
        workspace, forks.PRELOADED, socket, own_runs.HERE / "follow_framework_job.py", workspace,
        framework, sites=[{"name": name, "ranks": 1, "threads": 1, "door": "127.0.0.1:0"}
                          for name in "abc"],
        sync={"between": {"mode": "local", "every": 4, "growth": 0, "overlap": 2, "quorum": 2}})
    report = own_runs.completed(spec, VIADUCT_SPARE="off")
    a, b, c = (dict(map(json.loads, (workspace / f"{site}.jsonl").read_text().splitlines()))
               for site in "abc")
    kinds = {each["kind"] for each in report["notices"]}
    assert "site_caught_up" in kinds
    assert not kinds & {"cannot_follow", "weights_drifted", "state_not_sent"}
    whole = {**b, **c}
    assert sorted(whole) == list(range(1, report["steps"] + 1)) and 6 < len(a) < len(whole)
    for site in (a, b):
        assert site == {step: whole[step] for step in site}
    repeated = repeated_rows(workspace) if framework == "accelerate" else 0
    assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, repeated)
