"""Seals and checkpoints as files: kills, damage, a full disk, and bytes from another site."""
import copy
import errno
import json
import os
import random
import shutil
import signal
import stat
import threading
import types
from pathlib import Path

import harness
import pytest
import torch
from safetensors.torch import load_file
from state_rig import WAIT_S, Rig, ViaductError, exact, label, net, train, weights
from test_state import values

from viaduct.common.chunks import Stream
from viaduct.common.native import hdf5
from viaduct.loop.checkpoint import seals, storage, transfer
from viaduct.loop.state import tensor_file


def trained(folder, name="a", steps=(0,), seed=0, **options):
    model = net(seed)
    optimizer = torch.optim.AdamW(model.parameters())
    rig = Rig(folder, model, {"optimizer": optimizer, "my": None}, name, **options)
    train(model, [optimizer], steps)
    return rig


def killed_in(action):
    """Whether a child that runs action() dies of SIGKILL."""
    pid = os.fork()
    if pid == 0:
        try:
            torch.set_num_threads(1)
            action()
            os._exit(0)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL)
    return code != 0


def die_at(count, *places):
    """Kills this process before the call number `count` of any of the functions."""
    left = [count]
    for owner, name in places:
        def counted(*arguments, real=getattr(owner, name), **options):  # noqa: B008
            left[0] -= 1
            if left[0] < 0:
                os.kill(os.getpid(), signal.SIGKILL)
            return real(*arguments, **options)
        setattr(owner, name, counted)


@pytest.mark.parametrize("copies", [0, 5, 17])
def test_a_torn_seal_does_not_count(tmp_path, copies):
    rig = trained(tmp_path)
    rig.seal(1)
    rig.seal(2)
    assert killed_in(lambda: (die_at(copies, (seals.Slot, "put")), rig.seal(3)))
    assert rig.seals.labels() == [label(2), None]
    with pytest.raises(ViaductError, match="not whole"):
        rig.restore(3)
    rig.restore(2)


def test_seals_are_private_and_damage_is_seen(tmp_path):
    rig = trained(tmp_path)
    assert rig.seals.labels() == [None, None]
    rig.seals.write(0, label(0), None)
    rig.seal(1)
    assert rig.seals.labels() == [label(0), label(1)]
    with pytest.raises(ViaductError, match="holds no state"):
        rig.restore(0)
    path = tmp_path / "a-seal-state-0-1"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    whole = path.read_bytes()
    rig.seals.close()
    for data in (b"", whole[:20], whole[:2000], whole.replace(b'"step":1', b'"step":3')):
        path.write_bytes(data)
        assert rig.seals.labels() == [label(0), None]


@pytest.mark.parametrize("then", ["seals", "waits", "has restarted"])
def test_deleted_seals_come_back(tmp_path, then):
    rig = trained(tmp_path / "shm")
    rig.seal(1)
    rig.seal(2)
    expected = weights(rig.model)
    if then == "has restarted":
        rig.seals.close()
        rig = trained(tmp_path / "shm", seed=1)
    shutil.rmtree(tmp_path / "shm")
    if then == "seals":
        rig.seal(3)
    else:
        harness.wait_for(lambda: not rig.seals.any_deleted(), WAIT_S)
    rig.seals.close()
    again = trained(tmp_path / "shm", seed=2)
    assert again.seals.labels() == [label(2), label(3 if then == "seals" else 1)]
    again.restore(2)
    assert weights(again.model) == expected


def test_a_rank_waits_for_the_deleted_seal_of_another(tmp_path):
    both = [seals.Seals(f"{tmp_path}/seal", types.SimpleNamespace(
        rank=rank, size=2, local_rank=rank, local_size=2), "a") for rank in (0, 1)]
    for each in both:
        each.write(0, label(4), None)
    for path in list(tmp_path.iterdir()):
        path.unlink()
    assert [file.rank for file in both[0].open(0).files] == [0, 1]


@pytest.mark.parametrize("has_room", [True, False])
def test_only_an_empty_slot_gets_its_pages_early(tmp_path, monkeypatch, has_room):
    monkeypatch.setattr(seals.room, "spare_bytes", lambda *_: has_room << 30)
    site = types.SimpleNamespace(rank=0, size=1, local_rank=0, local_size=1)
    both = seals.Seals(f"{tmp_path}/seal", site, "a")
    both.write(0, label(4), None)
    both.prepare(1 << 20)
    large = [each.name for each in tmp_path.iterdir() if each.stat().st_blocks * 512 > 1 << 20]
    assert large == ["seal-state-0-1"] * has_room and both.labels() == [label(4), None]
    both.write(1, label(5), None)
    assert both.labels() == [label(4), label(5)]


def test_a_forked_process_holds_no_seal(tmp_path):
    def holds():
        opened = [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]
        return f"{tmp_path}/a-seal" in f"{opened}{Path('/proc/self/maps').read_text()}"

    rig = trained(tmp_path)
    rig.seal(1)
    assert holds() and not killed_in(lambda: holds() and os.kill(os.getpid(), signal.SIGKILL))


def test_a_deleted_seal_becomes_a_checkpoint_without_room_for_its_copy(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "sendfile", full)
    rig, again = trained(tmp_path), trained(tmp_path, seed=1)
    rig.seal(1)
    (tmp_path / "a-seal-state-0-1").unlink()
    rig.seals.undelete()
    rig.save(1)
    rig.seals.close()
    assert list(tmp_path.glob("a-seal-*")) == []
    again.restore(1, stored=True)
    assert weights(again.model) == weights(rig.model)


def test_a_full_folder_is_an_error_and_the_other_seal_stays(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    rig = trained(tmp_path)
    rig.seal(1)
    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(ViaductError, match="No space left.*--shm-size.*VIADUCT_SHM_DIR"):
        rig.seal(2)
    assert rig.seals.labels() == [None, label(1)]


def test_a_seal_waits_for_the_checkpoint_that_reads_it(tmp_path, monkeypatch):
    rig, go, real = trained(tmp_path), threading.Event(), storage.Attempt.write_sealed
    monkeypatch.setattr(storage.Attempt, "write_sealed",
                        lambda *arguments: go.wait(WAIT_S) and real(*arguments))
    rig.seal(1)
    expected = weights(rig.model)
    saving = rig.checkpoints.save(rig.seals, 1, label(1), {})
    assert rig.checkpoints.save(rig.seals, 1, label(1), {}) is saving
    train(rig.model, rig.state.optimizers(), [1])
    threading.Timer(0.1, go.set).start()
    rig.seal(3)
    saving.result(WAIT_S)
    rig.restore(1, stored=True)
    assert weights(rig.model) == expected


def test_a_checkpoint_opens_with_safetensors_and_has_the_weights_once(tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_file, "CHUNK_BYTES", 1000)
    rig = trained(tmp_path, keep=2)
    rig.named["my"] = values()
    for step in (1, 2, 3):
        rig.seal(step)
        folder = rig.save(step)
    assert sorted(path.name for path in rig.folder.iterdir()) == ["step-00000002", folder.name]
    assert rig.checkpoints.labels() == [label(3), label(2)]
    assert sorted(path.name for path in folder.iterdir()) == sorted(hdf5.all_files(folder))
    found = load_file(folder / "state-00000.safetensors")
    assert torch.equal(found["state/optimizer/0.weight/exp_avg"],
                       rig.named["optimizer"].state[rig.model[0].weight]["exp_avg"])
    assert not [key for key in found if key.startswith("parameters/")]
    assert [entry.name for entry in hdf5.Reader(folder).entries] == list(rig.model.state_dict())
    again = trained(tmp_path, "b", seed=1)      # another site, which reads this one's folder
    again.restore(3, stored=True, reseed=5)
    assert weights(again.model) == weights(rig.model)
    assert torch.initial_seed() == 5 and random.random() == random.Random(5).random()


def test_a_kill_at_any_point_leaves_the_old_checkpoint_or_the_new(tmp_path):
    old = trained(tmp_path / "old", keep=1)
    old.seal()
    old.save()
    new, count, seen = trained(tmp_path, steps=[0, 1], keep=1), 0, set()
    new.seal()

    def replace():
        die_at(count, (Path, "rename"), (Path, "replace"), (Path, "unlink"), (hdf5, "write"),
               (hdf5, "prune"), (shutil, "rmtree"), (seals.SealFile, "chunks"))
        new.save(generation=2)

    while True:
        shutil.rmtree(new.folder, ignore_errors=True)
        shutil.copytree(old.folder, new.folder)
        killed = killed_in(replace)
        again = trained(tmp_path, steps=[], seed=1)
        found, = again.checkpoints.labels()
        again.checkpoints.verify(found)
        again.state.restore(again.checkpoints.open(found), 0)
        assert weights(again.model) == weights((old, new)[found["generation"] - 1].model)
        assert [path.name for path in new.folder.iterdir()] == ["step-00000001"]
        seen.add(found["generation"])
        count += 7 if count < 14 else 1
        if not killed:
            break
    assert seen == {1, 2}


def test_damage_is_named_and_saving_again_mends_it(tmp_path):
    rig = trained(tmp_path)
    rig.seal()
    path = rig.save() / "state-00000.safetensors"
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    with pytest.raises(ViaductError, match=path.name):
        rig.checkpoints.verify(label(1))
    trained(tmp_path).save()
    rig.checkpoints.verify(label(1))
    path.unlink()
    assert rig.checkpoints.labels() == []
    with pytest.raises(ViaductError, match=path.name):
        rig.checkpoints.verify(label(1))


def test_a_checkpoint_that_cannot_be_written_frees_its_seal(tmp_path):
    rig = trained(tmp_path)
    rig.seal()
    (tmp_path / "ckpt").write_text("")
    with pytest.raises(ViaductError, match="step 1 cannot be written"):
        rig.save()
    (tmp_path / "ckpt").unlink()
    rig.seal(3)
    rig.save(3)


@pytest.fixture
def stream(tmp_path):
    rig = trained(tmp_path / "here")
    rig.seal()
    rig.save()
    with rig.checkpoints.lent(label(1)) as folder:
        return rig, b"".join(transfer.pack(folder, 0)[0])


def test_a_checkpoint_travels_in_pieces_and_may_begin_again(tmp_path, stream):
    (rig, data), there = stream, trained(tmp_path / "there", "b", steps=[], seed=1)
    assert not there.checkpoints.receive(label(1), 0, data[:9000], len(data))
    at, done = 0, False
    while not done:
        assert there.checkpoints.labels() == []
        with rig.checkpoints.lent(label(1)) as folder:
            parts, total = transfer.pack(folder, at)
            piece = Stream(parts).answer(5 if at < 20 else 7000)
        done, at = there.checkpoints.receive(label(1), at, piece, total), at + len(piece)
    there.checkpoints.verify(label(1))
    there.restore(stored=True)
    assert weights(there.model) == weights(rig.model)
    assert exact(there.named["optimizer"].state_dict()) == exact(
        rig.named["optimizer"].state_dict())


def test_bad_streams_publish_nothing(tmp_path, stream):
    def listed(files, body=b"xx"):
        text = json.dumps(files).encode()
        return len(text).to_bytes(8, "little") + text + body

    data, there = stream[1], trained(tmp_path / "there", "b")
    take, dice = there.checkpoints.receive, random.Random(0)
    bad = [listed([[name, 1], ["manifest.json", 1]])
           for name in ("../x", "model.h5", "manifest.json", 5, "state-0.safetensors\n")]
    bad += [listed([["manifest.json", n]]) for n in (-2, 1, 2, 2.0, 1 << 70)]
    bad += [listed([]), listed({"a": 1}), b"\xff" * 20, b"\x01", data[:-1], data + b"x"]
    end = data.rindex(b"state/optimizer")
    for at in [*dice.sample(range(100), 15), *dice.sample(range(100, end), 15)]:
        bad.append(data[:at] + bytes([data[at] ^ 0x41]) + data[at + 1:])
    for one in bad:
        with pytest.raises(ViaductError):
            take(label(1), 0, one, len(one))
    for arguments, said in [((label(2), 0, data, len(data)), "another step"),
                            ((label(1), 5, data, len(data)), "out of order"),
                            ((label(1), 0, data, 1 << 60), "no room"),
                            ((label(1), 0, data, len(data) - 1), "longer"),
                            (({"step": "../x"}, 0, data, len(data)), "cannot have the step")]:
        with pytest.raises(ViaductError, match=said):
            take(*arguments)
    assert list(there.folder.parent.rglob("*")) == [there.folder]


def test_a_header_with_any_mutation_is_read_or_refused(tmp_path, monkeypatch):
    def places(node):
        for key in range(len(node)) if isinstance(node, list) else node:
            yield node, key
            if isinstance(node[key], (list, dict)):
                yield from places(node[key])

    rig = trained(tmp_path)
    rig.named["my"] = values()
    rig.seal()
    rig.save()
    path = rig.folder / "step-00000001" / "state-00000.safetensors"
    file = tensor_file.TensorFile(path)
    header, data = file.header, path.read_bytes()[file.data_at:]
    words = [None, True, -1, 0, 3, 1 << 40, 1 << 70, 0.5, "", "object", "record", "os:system",
             "subprocess:Popen", "|O", "float64", "cuda", [], {}, [[]], [1 << 40] * 3, ["same", ""]]
    dice, refused, count = random.Random(0), 0, len(list(places(header)))
    path, again = tmp_path / "mutated", trained(tmp_path)
    monkeypatch.setattr(hdf5, "files_of", lambda _: [path])     # past the manifest's hashes
    for _ in range(250):
        mutated = copy.deepcopy(header)
        node, key = list(places(mutated))[dice.randrange(count)]
        node[key] = dice.choice(words)
        text = json.dumps({"__metadata__": {"viaduct": json.dumps(mutated)}}).encode()
        path.write_bytes(len(text).to_bytes(8, "little") + text + data)
        try:
            again.state.restore(again.checkpoints.open(label(1)), 0)
        except ViaductError:
            refused += 1
    assert 100 < refused < 250
