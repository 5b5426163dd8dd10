"""A site follows with rollback points, master weights and stages, and with its rounds on disk."""
from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from unittest import mock

import harness
import pytest
import torch
from encrypted_runs import new_key
from test_following import EVERY, Job

from viaduct.common.settings import Settings
from viaduct.loop.checkpoint import catch_up, stand_ins
from viaduct.loop.state.tensor_file import STATE, Piece
from viaduct.loop.sync.notes import Note


def new_job(folder: Path, *words: str, ranks: tuple[int, int] = (1, 1), **top: object) -> Job:
    job = Job(folder, between={"overlap": 2}, train={"on_spike": "rollback"}, worker={
        "program": str(Path(__file__).with_name("follow_state_job.py")),
        "args": [str(folder / "gates"), *words]}, **top)
    spec = json.loads(job.spec.read_text())
    spec["sites"][1]["ranks"], spec["sites"][2]["ranks"] = ranks
    job.spec.write_text(json.dumps(spec))
    return job


def follow_between_two_spikes(job: Job) -> Path:
    """The first comes after the base, and the second undoes the entry. Returns a kept round."""
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=10 * EVERY)
    for name in ("stall", "hold-cloud"):
        (job.gates / name).touch()
    job.trains("cluster", 1)
    (job.gates / "hold-cloud").unlink()
    kept = job.wait_for(lambda: list(job.folder.glob("cloud/ckpt/cloud/.new-*/round-*")))[0]
    (job.gates / "spike").touch()
    job.wait_for(lambda: job.notices("rolled_back"))
    (job.gates / "stall").unlink()
    job.trains("cloud", 2)
    job.finish(*processes)
    job.check_entry("cloud", "cluster")
    *_, before, entry, after = (each for each in harness.events(job.dir, "notice")
                                if each["kind"] in ("rolled_back", "site_caught_up"))
    assert int(re.findall(r"since step (\d+)", entry["text"])[0]) > before["step"]
    assert int(re.findall(r"return to step (\d+)", after["text"])[0]) < entry["step"]
    own, other = ({each["step"]: each for each in job.lines(site)}[after["step"]]
                  for site in ("cloud", "cluster"))
    assert own["state"] == other["state"] and 0 < own["updates"][0] <= other["updates"][0]
    assert not list(job.folder.glob("*/ckpt/*/.new-*")) and not job.notices("state_not_sent")
    return kept


@pytest.mark.usefixtures("forked")
def test_a_follower_can_return_to_a_point_from_before_its_entry(workspace: Path,
                                                                tmp_path: Path) -> None:
    job = new_job(workspace, "4", encryption={"key": str(new_key(tmp_path / "key"))})
    assert follow_between_two_spikes(job).suffix == ".age"


@pytest.mark.full
@pytest.mark.usefixtures("forked")
def test_a_replay_repeats_the_rollbacks_around_an_entry(workspace: Path) -> None:
    job, again = (new_job(workspace / name, "16") for name in ("first", "second"))
    follow_between_two_spikes(job)
    shutil.copy(next(job.gates.glob("spike-*")), again.gates)
    record = (job.dir / "rounds.txt").read_text()
    again.finish(again.run(f"sync.between.replay={record}"), *map(again.join, ("cluster", "cloud")))
    assert (again.dir / "rounds.txt").read_text() == record


@pytest.mark.full
@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize("ranks", [(2, 2), (1, 2), (2, 1)], ids=["both", "follower", "donor"])
def test_pipelines_follow(workspace: Path, ranks: tuple[int, int]) -> None:
    follow_between_two_spikes(new_job(workspace, "8", "--pipeline", ranks=ranks))


@pytest.mark.full
def test_a_simulated_gpu_follows(workspace: Path) -> None:
    follow_between_two_spikes(new_job(workspace, "4", "--gpu", str(Path(__file__).parents[1])))


def test_the_master_of_a_weight_that_differs_from_the_common_one_crosses() -> None:
    master, common = torch.randn(1 << 15), "run/outer/common/w"
    seal = mock.Mock(
        tree={"optimizers": {}}, elements=lambda _, first, count: master[first:first + count],
        pieces=[Piece("state/master", "float32", (len(master),), (0,), (len(master),), STATE, 0)])
    found = [stand_ins.find(seal, mock.Mock(share=lambda own: [own()]), {"w": master.bfloat16()},
                            [], [], equal=equal).followed
             for equal in ({common, "parameters/w"}, {common})]
    assert found == [{"state/master": common}, {}]


def test_a_follower_without_room_says_that_it_never_catches_up(
        tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    merge = mock.Mock(notes={"a": Note({"kind": "merge", "step": 4})})
    exchanges = mock.Mock(version=1, round=1, received_bytes=8, stored=lambda _: merge,
                          own_share=lambda: {0: memoryview(bytes(8))})
    exchanges.give = lambda note, _: merge.notes.update(b=note)
    exchanges.take.side_effect = [merge] * 9
    site = mock.Mock(rank=0, share=lambda own: [own()], broadcast=bytes)
    checkpoints = mock.Mock(unfinished=None, scratch=tmp_path.joinpath)
    exchanges.arrives.return_value = True
    monkeypatch.setattr(catch_up, "Fetch", lambda *_, **__: mock.Mock(
        ask={"step": None, "donor": "a"}, is_broken=False, result=lambda: None))
    monkeypatch.setattr(catch_up.room, "spare_bytes", mock.Mock(side_effect=[8, 0, 0, 0]))
    monkeypatch.setattr(shutil, "disk_usage", mock.Mock(side_effect=[
        mock.Mock(free=each) for each in (24, 16, 8)]))
    follower = catch_up.Following(Settings(site="b", sites=("a", "b")), exchanges,
                                   mock.Mock(checkpoints=checkpoints), None, mock.Mock(site=site))
    assert follower.catch_up(None) is None and not list(tmp_path.iterdir())
    ((kind, _, text), _), = exchanges.link.notice.call_args_list
    assert kind == "cannot_follow" and "never catches up" in text and "only 3 rounds" in text
