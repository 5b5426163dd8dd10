"""Large frozen parameters reach a checkpoint whose writer is held while the script changes them."""
import contextlib
import os
import threading
from pathlib import Path
from unittest import mock

import pytest
import torch
from encrypted_runs import command, new_key
from state_rig import WAIT_S, Rig, label, net, weights
from test_state_meshes import ranks  # noqa: F401
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from viaduct.common import room
from viaduct.common.tensors.local_shards import local
from viaduct.loop.checkpoint import frozen_copies, storage
from viaduct.loop.state import frozen

ROOM_BYTES = {"memory": 1 << 30, "disk": 0}
CHANGES = {"merged": lambda p: p.add_(1), "one element": lambda p: p.data[0, 1].add_(1),
           "thawed": lambda p: p.requires_grad_(True).data.mul_(2),
           "replaced": lambda p: setattr(p, "data", p.data + 1)}


def script(folder, seed=0, wrap=lambda module: module):
    model, teacher = (wrap(net(seed + i, 128).requires_grad_(False)) for i in (0, 1))
    with mock.patch.object(frozen, "SEAL_ALL_BYTES", 1000):
        return Rig(folder, model, {"teacher": teacher})


def values(rig):
    return weights(rig.model), weights(rig.named["teacher"])


def saved(folder, step):
    rig = script(folder, 5)
    rig.restore(step, stored=True)
    return values(rig)


def begin_save(rig, step, place):
    rig.seals.write(step % 2, label(step), rig.state.capture(None, ()))
    with mock.patch.object(room, "spare_bytes", lambda *_: ROOM_BYTES[place]):
        return rig.checkpoints.save(rig.seals, step % 2, label(step), {}, periodic=True)


@contextlib.contextmanager
def held_save(rig, step, place):
    go, real = threading.Event(), storage.Attempt.make_folder

    def held(attempt):
        assert threading.current_thread() is not threading.main_thread() and go.wait(WAIT_S)
        real(attempt)

    with mock.patch.object(storage.Attempt, "make_folder", held), \
            mock.patch.object(frozen_copies, "CHUNK_BYTES", 5000):
        saving = begin_save(rig, step, place)
        yield
        go.set()
        saving.result(WAIT_S)
    rig.site.gather(b"")


def nameless_files(folder):
    links = {os.path.realpath(path): path for path in Path("/proc/self/fd").iterdir()}
    return [path for name, path in links.items() if str(folder) in name and "-copy-" in name]


@pytest.mark.parametrize("place", ROOM_BYTES)
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("changed_step", [1, 2])
def test_each_checkpoint_has_the_values_of_its_step(tmp_path, place, change, changed_step):
    rig = script(tmp_path)
    for step in (1, 2, 3):
        expected = values(rig)
        with held_save(rig, step, place):
            assert bool(list(rig.folder.glob(".new*"))) == ((step, place) == (1, "disk"))
            if step == changed_step:
                CHANGES[change](rig.model[0].weight)
        assert saved(tmp_path, step) == expected
    assert len(nameless_files(tmp_path)) == (place == "disk")
    rig.state.frozen.drop_copies()
    assert not nameless_files(tmp_path)


def test_the_copy_hides_no_change_from_a_stop(tmp_path):
    rig = script(tmp_path)
    for step in (1, 2, 3):
        begin_save(rig, step, "memory").result(WAIT_S)
    CHANGES["one element"](rig.model[0].weight)
    rig.seal(4)
    rig.save(4)
    assert saved(tmp_path, 4) == values(rig)


def test_a_damaged_copy_gives_no_checkpoint(tmp_path):
    rig = script(tmp_path)
    begin_save(rig, 1, "disk").result(WAIT_S)
    with nameless_files(tmp_path)[0].open("r+b") as file:
        file.seek(-4, os.SEEK_END)
        file.write(b"four")
    assert begin_save(rig, 2, "disk").exception(WAIT_S)
    assert rig.checkpoints.labels() == [label(1)]


def test_without_any_room_the_script_waits_for_the_write(tmp_path, monkeypatch):
    monkeypatch.setattr(frozen_copies, "WORK_COPIES", 1 << 60)
    rig = script(tmp_path)
    expected, saving = values(rig), begin_save(rig, 1, "disk")
    rig.model[0].weight.add_(1)
    saving.result(WAIT_S)
    assert saved(tmp_path, 1) == expected and not nameless_files(tmp_path)


def test_the_copy_on_disk_is_encrypted(tmp_path):
    (tmp_path / "state").mkdir()
    (tmp_path / "spec.yaml").write_text(
        "{viaduct: v1, name: a, parallel: script, worker: {program: a.py}}")
    command("rekey", tmp_path, new_key(tmp_path / "key"))
    rig = script(tmp_path)
    for step in (1, 2):
        with held_save(rig, step, "disk"):
            assert nameless_files(tmp_path)[0].read_bytes().startswith(b"age-encryption.org")
        assert saved(tmp_path, step) == values(rig)


def save_shards(folder, place):
    mesh = init_device_mesh("cpu", (2,))
    rig = script(folder, wrap=lambda module: fully_shard(module, mesh=mesh))
    expected = values(rig)
    for step in (1, 2):
        with held_save(rig, step, place), torch.no_grad():
            assert len(rig.state.frozen.starts) == 2
            if step == 2:
                local(rig.model[0].weight).zero_()
            rig.model(torch.ones(128))      # the root stays unsharded after this
    return expected


@pytest.mark.parametrize("place", ROOM_BYTES)
def test_each_rank_copies_its_shards(tmp_path, ranks, place):  # noqa: F811
    expected = ranks(save_shards, tmp_path, place)[0]
    assert saved(tmp_path, 1) == saved(tmp_path, 2) == expected
