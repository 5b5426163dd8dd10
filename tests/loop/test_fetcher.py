"""A checkpoint crosses to sites that lack the state, whatever dies meanwhile."""
from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import time
from pathlib import Path
from unittest import mock

import harness
import pytest
from hub_runs import STEPS, Hub

from viaduct.common.messages import mail
from viaduct.common.settings import Settings
from viaduct.errors import ViaductError
from viaduct.loop.checkpoint import fetcher


@pytest.mark.usefixtures("forked")
def test_two_transfers_outlive_their_donor_and_their_server(workspace: Path) -> None:
    job = Hub(workspace, [4], names=("a", "b", "c"), worker={
        "program": str(Path(__file__).with_name("fetch_job.py")),
        "args": [str(workspace / "gates"), STEPS]})

    def transfers(site: str) -> int:
        return (job.gates / f"transfers-{site}").stat().st_size

    def kill_and_await_transfers(*pids: int) -> None:
        before = {site: transfers(site) for site in "ab"}
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        job.wait_for(lambda: all(transfers(site) > count for site, count in before.items()))

    for name in ("stall-a", "stall-b", "transfers-a", "transfers-b"):
        (job.gates / name).touch()
    processes = job.run(), *map(job.join, "abc")
    for site, pid in [(site, job.at(4, site)) for site in "ab"]:
        os.kill(pid, signal.SIGSTOP)        # a rank writes deleted seals again within a second
        for path in job.seals(site):
            path.unlink()
        os.kill(pid, signal.SIGKILL)
    job.at(4, "c")
    job.release(4)
    job.wait_for(lambda: transfers("a") and transfers("b"))
    # The donor has started again, to repeat the step.
    kill_and_await_transfers(*harness.script_ranks(workspace / "c", "fetch_job.py"))
    kill_and_await_transfers(*(pid for pid, _ in harness.processes(job.dir, "ps")))
    begun = transfers("b")
    (job.gates / "stall-a").unlink()
    job.wait_for(lambda: list(workspace.glob("a/ckpt/a/step-*")))
    time.sleep(4)
    assert transfers("b") <= begun
    (job.gates / "stall-b").unlink()
    for process in processes:
        job.ends(process)
    job.check_result()
    assert not list(workspace.glob("*/ckpt/*/.new-*"))
    assert not job.notices("state_not_sent")


def test_a_transfer_that_always_breaks_is_named_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("viaduct.common.messages.post.Post",
                        mock.Mock(side_effect=mail.WorldLost("no way")))
    monkeypatch.setattr(fetcher, "POLL_S", 0)
    link = mock.Mock(servers=lambda: '{"servers": [{"slot": 0, "public": true, "address": "x"}]}')
    for attempt in range(1, fetcher.NAMED_FAILURE + 2):
        fetch = fetcher.Fetch(link, Settings(site="b", sites=("a", "b")),
                              mock.Mock(unfinished=None), "a", since=(1, 2, 3), step=3)
        assert fetch.result(60) is None and fetch.is_broken
        assert link.notice.call_count == (attempt >= fetcher.NAMED_FAILURE)
    assert "no way" in link.notice.call_args.args[2]


def test_a_damaged_head_is_refused(seed: int) -> None:
    ask, dice = {"donor": "a", "since": [1, 2, 3], "step": 3}, random.Random(seed)
    label = {"generation": 1, "round": 2, "step": 3}
    whole = json.dumps({"label": label, "total": 9}).encode()
    assert fetcher.read_head(whole, ask) == (label, 9, "")
    for bad in (None, 0, -1, 3.0, "3", [], {}):
        for head in (bad, {"label": bad, "total": 9}, {"label": label, "total": bad},
                     *({"label": {**label, key: bad}, "total": 9} for key in label)):
            with pytest.raises(ViaductError, match="does not send"):
                fetcher.read_head(json.dumps(head).encode(), ask)
    for at in dice.choices(range(len(whole)), k=2000):
        with contextlib.suppress(ViaductError):
            found, total, _ = fetcher.read_head(
                whole[:at] + dice.randbytes(1) + whole[at + 1:], ask)
            assert found["step"] == 3 and total > 0
