"""What the manager tells the coordinator, with stand-ins for the link, the seals and the disk."""
import sys
from concurrent.futures import Future
from unittest import mock

import harness
import pytest
from state_rig import WAIT_S, Rig, net

sys.path.insert(0, str(harness.ROOT / "python"))
from viaduct.common.settings import Settings  # noqa: E402
from viaduct.loop.checkpoint import manager  # noqa: E402
from viaduct.loop.stepping.sealing import Sealing  # noqa: E402


def test_a_last_seal_is_final_only_for_a_script_that_leaves(monkeypatch, tmp_path):
    label = {"generation": 1, "round": 9, "step": 6, "final": True, "summary": {}}
    link, site = mock.Mock(**{"order.return_value": None}), mock.Mock(rank=0)
    site.share.return_value = [[{"label": label}, None]]
    written = Future()
    written.set_result(None)
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    monkeypatch.setattr(manager, "Seals", mock.Mock())
    monkeypatch.setattr(manager, "Checkpoints", lambda *_: mock.Mock(save=lambda *_: written))
    kept = manager.CheckpointManager(mock.Mock(site="a", checkpoint_every_s=0), site, link, None)
    kept.save(label)        # for a meeting
    kept.save(label, final=True)
    assert [call.args[:3] for call in link.saved.call_args_list] == [(6, False, ""), (6, True, "")]


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_stop_waits_for_the_script_only_after_its_last_round(monkeypatch, tmp_path, is_committed):
    site = mock.Mock(rank=0, **{"share.return_value": [[None, None]]})
    link = mock.Mock(**{"order.return_value": (3 + is_committed, 6)})
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    for name in ("Seals", "Checkpoints", "threading", "Future"):
        monkeypatch.setattr(manager, name, mock.MagicMock())
    kept = manager.CheckpointManager(mock.Mock(site="a", checkpoint_every_s=0), site, link, None)
    kept.checkpoints.labels.return_value = [{"step": 6}]
    kept._show_progress = mock.Mock()
    kept.leaves_at(6, 3)
    kept._obey()
    assert kept._show_progress.called == is_committed
    assert link.saved.call_args == (None if is_committed else mock.call(6, False, ""))


@pytest.fixture
def stopping(monkeypatch, tmp_path):
    """A real manager, with the committed seal before a merge and the seal after it."""
    for name in ("VIADUCT_RUN", "VIADUCT_SHM_DIR", "VIADUCT_INCARNATION"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(manager, "threading", mock.MagicMock())
    rig = Rig(tmp_path, net())
    link = mock.Mock(job="job", generation=1, **{"order.return_value": (58, 12)})
    kept = manager.CheckpointManager(Settings(site="a"), rig.site, link, rig.state.frozen)
    monkeypatch.delenv("VIADUCT_RUN")       # it has no spec to name keys
    for number in (50, 58):
        kept.committed()
        kept.seal({"generation": 1, "round": number, "step": 12, "final": False,
                   "summary": {"samples": number}}, rig.state.capture(None, ()))
    return kept, link


def test_a_stop_keeps_a_later_checkpoint_of_its_step(stopping):
    kept, link = stopping
    kept.save(kept.newest, periodic=True).result(WAIT_S)
    kept._obey()
    assert kept.checkpoints.labels() == [kept.newest]
    step, _, error, summary = link.saved.call_args.args
    assert (step, error) == (12, "") and '"samples": 58' in summary


@pytest.mark.parametrize("why", ["damage", "meeting"])
def test_the_earlier_seal_replaces_it_where_that_is_needed(stopping, tmp_path, why):
    kept, _ = stopping
    kept.save(kept.newest, periodic=True).result(WAIT_S)
    if why == "damage":
        file, = tmp_path.glob("ckpt/a/step-*/state-*")
        file.write_bytes(bytes(file.stat().st_size))
        kept._obey()
    else:
        kept.save_if_finite(kept.slots[0]).result(WAIT_S)
    assert kept.checkpoints.labels() == [kept.slots[0]]


def test_a_stop_waits_for_a_checkpoint_that_the_script_begins_meanwhile(stopping):
    kept, link = stopping
    periodic = Future()

    def await_saving(saving):
        if saving is periodic:
            assert not link.saved.called
            periodic.set_result(None)
            return
        saving.result(WAIT_S)
        with mock.patch.object(kept.checkpoints, "save", return_value=periodic):
            kept.save(kept.newest, periodic=True)

    kept._show_progress = await_saving
    kept._obey()
    assert periodic.done() and link.saved.called


def test_local_steps_after_a_stop_count_as_repeated(monkeypatch, tmp_path):
    site, note = mock.Mock(rank=0), tmp_path / "state/stopped-a"
    site.share.return_value = [[{"label": {"step": 8}}, None]]
    note.parent.mkdir()
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    for name in ("Seals", "Checkpoints", "threading"):
        monkeypatch.setattr(manager, name, mock.Mock())
    kept = manager.CheckpointManager(mock.Mock(site="a", checkpoint_every_s=0), site, mock.Mock(),
                                     None)
    kept.note_boundary(9)
    assert not note.exists()
    kept._note_stop(0)
    kept.note_boundary(16)
    assert note.read_text() == "8 16\n"


def test_no_checkpoint_is_due_by_time_while_one_is_written(monkeypatch, tmp_path):
    site, seals = mock.Mock(rank=0, **{"share.return_value": [[None, None]]}), mock.Mock()
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    monkeypatch.setattr(manager, "Seals", lambda *_: seals)
    for name in ("Timer", "Checkpoints", "threading"):
        monkeypatch.setattr(manager, name, mock.Mock())
    kept = manager.CheckpointManager(mock.Mock(site="a"), site, mock.Mock(), None)
    for seals.has_readers in (True, False):
        assert kept.is_save_due != seals.has_readers


def test_ranks_meet_outside_nccl_after_each_seal_until_all_have_saved():
    parts = {name: mock.MagicMock() for name in (
        "settings", "exchanges", "manager", "new_meeting", "snapshots", "position", "progress",
        "group", "comm", "metrics", "loaders")}
    parts["manager"].is_saving, gather = False, parts["group"].site.gather
    sealing = Sealing(**parts, outer=None, pace=None, gpus=())
    for action, other_rank, meetings in ((sealing.seal, b"", 0), (sealing.save, b"1", 1),
                                         (sealing.seal, b"1", 2), (sealing.seal, b"", 3),
                                         (sealing.seal, b"", 3)):
        gather.return_value = [b"", other_rank]
        action()
        assert gather.call_count == meetings
