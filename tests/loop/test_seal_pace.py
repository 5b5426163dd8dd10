"""Seals that come by time, and checkpoints that do not hold the training up."""
import shutil
import threading
from unittest import mock

import harness
import own_runs
import pytest
import torch
from state_rig import WAIT_S, Rig, label, net

from viaduct.common import room
from viaduct.common.settings import LocalSteps, Settings
from viaduct.loop.checkpoint import pace_policy
from viaduct.loop.stepping import pace

GB, STEPS = 10**9, 24
LARGE = pace_policy.Costs(seal_s=0.5, step_s=2.0, seal_bytes=12 * GB, step_sum_bytes=0,
                          last_sum_bytes=0)
LOCAL = {"mode": "local", "every": 10, "growth": 0}


@pytest.mark.parametrize("costs, steps, if_held", [
    ({}, 25, 300),
    (dict(seal_s=0.001), 1, 300),
    (dict(step_s=0.0), 500, 500),
    (dict(seal_s=60, step_s=100), 6, 6),
    (dict(seal_s=60, step_s=1000), 1, 1),
    (dict(step_sum_bytes=4 * GB, last_sum_bytes=4 * GB), 1, 1),
    (dict(step_sum_bytes=4 * GB, last_sum_bytes=100), 3, 3),
    (dict(step_sum_bytes=GB // 10, room_bytes=GB), 10, 10),
    (dict(step_sum_bytes=4096, room_bytes=0), 1, 1)])
def test_the_steps_between_two_seals(costs, steps, if_held):
    assert [pace_policy.interval([pace_policy.wish(LARGE._replace(**costs), is_held)])
            for is_held in (False, True)] == [steps, if_held]


def test_all_follow_the_slowest_seal_the_smallest_journal_and_a_rank_without_a_wish():
    assert pace_policy.interval([[3, 500], [20, 500]]) == 20
    assert pace_policy.interval([[3, 7], [20, 500]]) == 7
    assert pace_policy.interval([None, [20, 500]]) == 1
    assert Settings(paced=True).shared() == Settings().shared()


def sealed_steps(monkeypatch, has_gpu=True, nan_after=None, local=None):
    """Steps take 1 s and seals 0.095 s. The first four seals also make their slots."""
    clock = mock.Mock(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(pace, "time", clock)
    own = pace.Pace(Settings(local=local), mock.Mock(round=0, version=0),
                    mock.Mock(is_next_slot_held=False, spare_bytes=lambda: GB), has_gpu)
    sealed, interval = [], 1
    for step in range(40):
        own.note_boundary(step)
        if not sealed or step - sealed[-1] >= interval:
            once_s = 30 * (step < 4)
            clock.now_s += 0.095 + once_s
            own.note_seal(0.095 + once_s, once_s, GB)
            sealed.append(step)
        clock.now_s += 1
        loss = [float("nan") if step == nan_after else 1.0, 1.0]
        interval = own.hear("average", [own.tell(interval, loss)])
    return sealed


def test_a_rank_measures_its_pace(monkeypatch):
    assert sealed_steps(monkeypatch) == [0, 1, 2, 3, 13, 23, 33]
    assert sealed_steps(monkeypatch, nan_after=13) == [0, 1, 2, 3, 13, 14, 24, 34]
    assert sealed_steps(monkeypatch, nan_after=13, local=LocalSteps(50, 0, 1, 0))[-1] == 33
    assert sealed_steps(monkeypatch, has_gpu=False) == list(range(40))


@pytest.mark.parametrize("controller", room.NAMES)
def test_the_room_follows_the_limit_of_a_job(tmp_path, monkeypatch, controller):
    monkeypatch.setattr(room, "PROC", tmp_path)
    monkeypatch.setattr(room, "CGROUPS", tmp_path)
    assert room.spare_bytes(tmp_path, 2) == 0
    limit, used, _ = room.NAMES[controller]
    cache = "anon 7\n{0}active_file 48\n{0}inactive_file 2000\n".format(controller and "total_")
    job = tmp_path / controller / "job"
    for path, text in {"self/status": "VmHWM:\t 3 kB\nVmRSS:\t 2 kB\n",
                       "self/cgroup": f"3:cpu:/\n0:{controller}:/job/task\n",
                       "meminfo": "MemFree: 1 kB\nMemAvailable: 102 kB\n",
                       job / "task" / limit: "max", job / used: "5000",
                       job / "memory.stat": cache}.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    assert room.spare_bytes(tmp_path, 2) == 25 * 1024
    (job / limit).write_text("9000")
    assert room.spare_bytes(tmp_path, 2) == 1000


@pytest.mark.parametrize("room_bytes, files", [(0, 1), (GB, 2)])
def test_a_held_slot_takes_one_more_file_if_there_is_room(tmp_path, monkeypatch, room_bytes, files):
    def seal(step):
        torch.nn.init.constant_(rig.model[0].bias, step)
        rig.seals.write(0, label(step), rig.state.capture(None, ()), may_add_file=True)

    def contents(file):
        return [bytes(chunk) for piece in file.pieces for chunk in file.chunks(piece)]

    monkeypatch.setattr(room, "spare_bytes", lambda *_: room_bytes)
    rig, held, waits = Rig(tmp_path, net()), {}, threading.Event()
    for step in range(files):
        seal(step)
        file = rig.seals.hold(0)
        held[file] = contents(file)
    wait = rig.seals._free.wait
    rig.seals._free.wait = lambda: (waits.set(), wait())
    sealing = threading.Thread(target=seal, args=(9,), daemon=True)
    sealing.start()
    assert waits.wait(WAIT_S)
    for file, before in held.items():
        assert contents(file) == before
        rig.seals.release(0)
    sealing.join(WAIT_S)
    assert rig.seals.labels() == [label(9), None]


def train(folder, *words, resume=False, **top):
    """The report, and the steps at which all sites have sealed alike."""
    spec = own_runs.write_spec(folder, own_runs.HERE / "paced_job.py", folder, *words, **top)
    report = own_runs.completed(spec, *["--resume"] * resume)
    first, *others = (sorted(set(map(int, path.read_text().split())))
                      for path in folder.glob("seals-*"))
    assert all(other == first for other in others)
    assert all((folder / word).exists() for word in words if ":" in word)
    return report, first


def totals(folder):
    lines = harness.json_lines(folder / "run/metrics.jsonl")
    return [sum(line["samples"] for line in lines),
            sum(line["samples"] * line["loss"] for line in lines)]


@pytest.mark.parametrize("ranks, between", [
    ((2,), {}), ((1, 1), {}), ((1, 1), {**LOCAL, "overlap": 2}),
    pytest.param((1, 1), LOCAL, marks=pytest.mark.full),
    pytest.param((2,), LOCAL, marks=pytest.mark.full)])
def test_all_agree_on_their_seals_and_a_kill_changes_no_bit(workspace, forked, ranks, between):
    top = dict(ranks=ranks, sync={"between": between})
    calm, each_step = train(workspace / "calm", **top)
    report, sealed = train(workspace, "gpu", "a:7", f"{'ab'[len(ranks) - 1]}:13", "a:18", **top)
    assert set(sealed) < set(each_step)
    assert between or each_step == list(range(STEPS + 1))
    assert report["weights_sha256"] == calm["weights_sha256"]
    assert totals(workspace) == pytest.approx(totals(workspace / "calm"), rel=1e-4)


def test_a_restarted_site_may_end_before_the_step_of_its_death(workspace, forked):
    report, sealed = train(workspace, "gpu", "early", "a:9", ranks=(1,))
    assert report["steps"] == sealed[-2] + 1 < 9


@pytest.mark.parametrize("words, top, wanted", [
    (["gpu"], dict(ranks=(1, 1)), [*range(16), STEPS]),
    (["frozen"], dict(ranks=(2,), sync={"between": {**LOCAL, "every": 2}}),
     list(range(STEPS + 1)))])
def test_the_training_goes_on_while_a_checkpoint_is_written(workspace, forked, words, top, wanted):
    top = dict(top, checkpoint={"every": 14})
    report, sealed = train(workspace, "held", "steady", *words, **top)
    assert sealed == wanted
    for folder in workspace.glob(f"run/ckpt/*/step-*{STEPS}"):
        shutil.rmtree(folder)
    for path in workspace.glob("seals-*"):
        path.unlink()
    again, sealed = train(workspace, *{*words} - {"gpu"}, resume=True, **top)
    assert (sealed[0], again["weights_sha256"]) == (14, report["weights_sha256"])
