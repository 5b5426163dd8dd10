"""The state of several ranks: shared out among them, and loaded into another mesh."""
import contextlib
import copy
import shutil
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from encrypted_runs import command, new_key
from mesh_ranks import Ranks
from safetensors.torch import load_file
from state_rig import WAIT_S, Rig, Site, ViaductError, bits, exact, label, net, train, weights
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from viaduct.common.native import hdf5
from viaduct.loop.state import fingerprints, frozen, tensor_file
from viaduct.loop.state.replicas import Duty, deal


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    made = Ranks(2, tmp_path_factory.mktemp("ranks"))
    yield made
    made.close()


def script(folder, mesh, seed=0, kind=torch.optim.AdamW):
    model, data_mesh = net(seed), None
    if mesh in ("tensor", "pipeline"):
        data_mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("data", "model"))
    if mesh == "fsdp":
        for module in (model[0], model):
            fully_shard(module, mesh=init_device_mesh("cpu", (2,)))
    elif mesh == "tensor":
        parallelize_module(model, data_mesh["model"],
                           {"0": ColwiseParallel(), "2": RowwiseParallel()})
    elif mesh == "pipeline":
        model[2 - 2 * dist.get_rank()] = nn.Identity()
    groups = [{"params": list(layer.parameters()), "lr": 0.01 * (i + 1)}
              for i, layer in enumerate(model) if isinstance(layer, nn.Linear)]
    if mesh == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = (ZeroRedundancyOptimizer(groups, kind) if mesh == "zero" else kind(groups))
    site = Site(model, data_mesh and data_mesh["data"])
    return Rig(folder, model, {"optimizer": optimizer, "rank": None, "best": None}, site=site)


def seen(rig):
    """By name: the whole parameter, its rate, and its state where this rank has that."""
    optimizer = rig.named["optimizer"]
    state = getattr(optimizer, "optim", optimizer).state
    rates = {p: group["lr"] for group in optimizer.param_groups for p in group["params"]}
    return {name: (bits(p), rates[p], exact(state[p]))
            for name, p in rig.state.parameters().items() if bits(p) and p in state}


def joined(parts):
    return {name: value for part in parts for name, value in part.items()}


def run_and_save(folder, mesh, kind=torch.optim.AdamW):
    rig = script(folder, mesh, kind=kind)
    for step in range(5):
        rig.named["rank"] = torch.full((2,), rig.site.rank)
        train(rig.model, rig.state.optimizers(), [step])
        rig.named["optimizer"].param_groups[0]["lr"] *= 0.5
        if mesh in ("fsdp", "one"):
            rig.named["best"] = copy.deepcopy(rig.model.state_dict())
            with torch.no_grad():
                rig.model(torch.ones(1, 32))        # FSDP2 leaves the root unsharded
        rig.seal(step + 1)
    rig.save(5)
    return seen(rig), rig.state.digest(True), exact(rig.named["best"])


def load(folder, mesh, stored, kind=torch.optim.AdamW):
    rig = script(folder, mesh, seed=1, kind=kind)
    if mesh == "fsdp":
        with torch.no_grad():
            rig.model(torch.ones(1, 32))
    rig.restore(5, stored)
    found = seen(rig), rig.state.digest(True), exact(rig.named["best"]), int(rig.named["rank"][0])
    train(rig.model, rig.state.optimizers(), [5])       # the state has layouts that work
    return found


MESHES = ["one", "ddp", "fsdp", "tensor", "pipeline", "zero"]


@pytest.mark.parametrize("saved", MESHES)
def test_a_checkpoint_loads_into_other_meshes_and_a_seal_into_its_own(tmp_path, ranks, saved):
    def on(mesh, function, *more):
        return [function(tmp_path, mesh, *more)] if mesh == "one" else ranks(function, tmp_path,
                                                                             mesh, *more)

    expected = on(saved, run_and_save)
    assert len(joined(part[0] for part in expected)) == 4
    others = MESHES if saved == "one" else sorted({"one", "fsdp", saved})
    for mesh, stored in [(saved, False), *((mesh, True) for mesh in others)]:
        found = on(mesh, load, stored)
        assert joined(part[0] for part in found) == joined(part[0] for part in expected), mesh
        for name, (value, norm) in expected[0][1].items():
            assert found[-1][1][name] == (value, pytest.approx(norm))
        assert found[-1][2] == expected[0][2]
        assert found[-1][3] == int("one" not in (mesh, saved))


class Factored(torch.optim.SGD):
    """Has sharded state for each row of a matrix, and replicated state for each column."""

    @torch.no_grad()
    def step(self):
        for p in (p for group in self.param_groups for p in group["params"]):
            state, column = self.state[p], p.grad.sum(0, keepdim=True)
            if isinstance(column, DTensor):
                column = column.redistribute(placements=[Replicate()])
            state["column"] = state.get("column", 0) + column
            if p.dim() == 2:
                state["row"] = state.get("row", 0) + p.grad.sum(1, keepdim=True)
                p.sub_(state["row"] * state["column"])


def test_state_with_another_layout_than_its_parameter(tmp_path, ranks):
    expected = ranks(run_and_save, tmp_path, "fsdp", Factored)[0][0]
    assert ranks(load, tmp_path, "fsdp", False, Factored)[0][0] == expected
    assert load(tmp_path, "one", True, Factored)[0] == expected


class Flat(torch.optim.SGD):
    """Has its state from the start, under flat names, as torchtitan's optimizers have."""

    def __init__(self, groups):
        super().__init__(groups, momentum=0.9)
        self.flat = {f"momentum {tuple(p.shape)}": p for group in groups for p in group["params"]}
        for p in self.flat.values():
            self.state[p]["momentum_buffer"] = torch.zeros_like(p)

    def state_dict(self):
        return {key: self.state[p]["momentum_buffer"] for key, p in self.flat.items()}

    def load_state_dict(self, state):
        for key, p in self.flat.items():
            self.state[p]["momentum_buffer"] = state[key]


def test_a_flat_state_dict_of_a_pipeline_loads_into_fsdp(tmp_path, ranks):
    expected = joined(part[0] for part in ranks(run_and_save, tmp_path, "pipeline", Flat))
    found = ranks(load, tmp_path, "fsdp", True, Flat)[1][0]
    assert len(found) == 4 and all(found[name][2] == expected[name][2] for name in expected)


def large(keys):
    return sorted(key for key in keys if "weight" in key and not key.endswith("step"))


def sealed(folder):
    return [large(piece.key for piece in file.pieces)
            for file in script(folder, "ddp").seals.open(1).files]


def test_replicated_state_is_stored_once(tmp_path, ranks):
    ranks(run_and_save, tmp_path, "ddp")
    first, second = ranks(sealed, tmp_path)[0]
    assert len(first) > 1 and len(second) > 1 and len({*first, *second}) == len(first + second) == 6
    keys = large(key for path in tmp_path.glob("ckpt/a/step-*/state-*") for key in load_file(path))
    assert keys == large(key for key in first + second if key.startswith("state/"))


def test_each_node_seals_all_and_the_first_keeps():
    places = {"a": [0, 1, 2, 3], "b": [0, 1, 2, 3], "c": [1, 3]}
    duties = [deal(places, {"a": 8, "b": 4, "c": 2}, [0, 0, 2, 2], rank) for rank in range(4)]
    assert duties[0] == {"a": Duty(True, True), "b": Duty(False, False)}
    assert duties[1] == {"a": Duty(False, False), "b": Duty(True, True), "c": Duty(True, True)}
    assert duties[2] == {"a": Duty(True, False), "b": Duty(False, False)}
    assert duties[3] == {"a": Duty(False, False), "b": Duty(True, False), "c": Duty(True, False)}


def diverge(folder, alike):
    def make():
        model = net().append(nn.BatchNorm1d(9))
        return Rig(folder, model, {"optimizer": torch.optim.Adagrad(model.parameters())})

    def all_of(rig):
        return weights(rig.model), exact(rig.named["optimizer"].state_dict()), bits(torch.rand(2))

    rig = make()
    torch.manual_seed(rig.site.rank)
    for step in range(8):
        if step > 1:        # equal in the first two seals, but only because nothing has changed
            train(rig.model, rig.state.optimizers(), [10 * step + rig.site.rank * (step > alike)])
        rig.seal(step)
    rig.save(7)
    expected = all_of(rig)
    for stored in (False, True):
        again = make()
        again.restore(7, stored)
        assert all_of(again) == expected
    return expected


@pytest.mark.parametrize("alike", [0, 6])
def test_ranks_that_differ_each_get_their_own(tmp_path, ranks, alike):
    first, second = ranks(diverge, tmp_path, alike)
    assert all(a != b for a, b in zip(first, second))


def swap_two_elements(folder, place):
    def make():
        model = net(0, 128)
        return Rig(folder, model, {"optimizer": torch.optim.Adagrad(model.parameters())})

    def tensor_of(rig):
        weight = rig.model[0].weight
        return weight.data if place == "weight" else rig.named["optimizer"].state[weight]["sum"]

    rig = make()
    for step in range(7):
        for each in (*rig.model.parameters(), tensor_of(rig)):
            each.data += torch.arange(each.shape[-1])
        if step == 6 and rig.site.rank:
            tensor_of(rig)[0, [1, 3]] = tensor_of(rig)[0, [3, 1]]
        rig.seal(step)
    again = make()
    again.restore(6)
    assert torch.equal(tensor_of(again), tensor_of(rig))
    return tensor_of(again).tolist()


@pytest.mark.parametrize("place", ["weight", "optimizer"])
def test_a_rank_gets_back_the_few_elements_in_which_it_differs(tmp_path, ranks, place):
    first, second = ranks(swap_two_elements, tmp_path, place)
    assert first != second


def copies(folder, change):
    """Seals an outer optimizer, two averages and the best weights. Then rank 1 changes one."""
    def make(seed):
        model = net(seed)
        average, best, outer = ({name: p.detach() + i for name, p in model.named_parameters()}
                                for i in range(3))
        return Rig(folder, model, {"ema": net(seed + 1).requires_grad_(False), "best": best,
                                   "average": list(average.values())}), {"outer": {"common": outer}}

    def all_of(rig, own):
        return weights(rig.named["ema"]), exact([rig.named["best"], rig.named["average"], own])

    rig, own = make(0)
    for step in range(6):       # past the early comparisons
        rig.seal(step, own)
    keys = [item.key for item in rig.state.capture(own, ()).items]
    if rig.site.rank and change == "dropped":
        rig.named["best"].clear()
        own["outer"].clear()
    elif rig.site.rank and change:
        # Neither a sum nor a sample sees the swap, and through .data no version does.
        tensor = {"ema": rig.named["ema"][0].weight.data, "average": rig.named["average"][0].data,
                  "best": rig.named["best"]["0.weight"].data,
                  "outer": own["outer"]["common"]["0.weight"]}[change]
        tensor[0, [1, 3]] = tensor[0, [3, 1]]
    rig.seal(7, own)
    rig.save(7)
    for stored in (False, True):
        again, _ = make(5)
        assert all_of(again, again.restore(7, stored)[0]) == all_of(rig, own)
    return keys, all_of(rig, own)


@pytest.mark.parametrize("change", [None, "ema", "average", "best", "outer", "dropped"])
def test_copies_of_the_weights_are_stored_once_until_they_differ(tmp_path, ranks, change):
    (first, values), (second, others) = ranks(copies, tmp_path, change)
    assert (values == others) == (change is None)
    stored = [key for path in tmp_path.glob("ckpt/a/step-*/state-*") for key in load_file(path)]
    for kind, key in {"ema": "parameters/state/ema/0.weight", "average": "state/average/0",
                      "best": "state/best/0.weight", "outer": "run/outer/common/0.weight"}.items():
        assert (first + second).count(key) == 1
        assert stored.count(key) == 1 + (kind == change)


def stages_with_replicas(folder):
    """Rank 0 is one stage, and the others another. Only theirs has a weight of the sums' shape."""
    stage = min(dist.get_rank(), 1)

    def make(value):
        torch.manual_seed(0)
        model = nn.ModuleDict({str(stage): nn.Linear(32, 16 + 16 * stage)})
        return Rig(folder, model, {key: torch.full((32, 32), value) for key in ("sums", "squares")},
                   site=Site(nn.Linear(1, 1)))

    rig = make(float(stage))
    rig.seal()
    rig.save()
    for stored in (False, True):
        again = make(5.0)
        again.restore(stored=stored)
        assert all(each.unique().tolist() == [stage] for each in again.named.values())


def test_a_replica_never_gets_the_value_of_another_stage(tmp_path):
    with contextlib.closing(Ranks(3, tmp_path)) as three:
        three(stages_with_replicas, tmp_path)


@pytest.mark.parametrize("has_library", [True, False])
def test_a_fingerprint_is_of_all_values_in_any_layout(monkeypatch, has_library):
    monkeypatch.setattr(tensor_file, "CHUNK_BYTES", 64)
    monkeypatch.setattr(fingerprints, "_checksum", fingerprints._checksum.__wrapped__)
    if not has_library:
        monkeypatch.setattr(hdf5, "checksum", mock.Mock(side_effect=ImportError))
    x = torch.arange(64.0).view(8, 8)
    tensors = [x, x.T.contiguous().T, x.T, -x, x.clamp(min=1), x.clamp(max=62)]
    found = fingerprints.of([(each, (0, 0)) for each in tensors])
    assert found[0] == found[1] and len(set(found)) == 5


def change_frozen(folder, thaws):
    def make():
        with mock.patch.object(frozen, "SEAL_ALL_BYTES", 1000):
            return Rig(folder, net(0, 128).requires_grad_(False))

    rig = make()
    for step in range(6):
        rig.seal(step)
    rig.model[0].weight.requires_grad_(thaws).data.add_(rig.site.rank)
    rig.seal(7)
    rig.save(7)
    for stored in (False, True):
        again = make()
        again.restore(7, stored)
        assert weights(again.model) == weights(rig.model)


@pytest.mark.parametrize("thaws", [False, True])
def test_a_frozen_parameter_that_one_rank_changes_is_that_ranks_own(tmp_path, ranks, thaws):
    ranks(change_frozen, tmp_path, thaws)


def save_frozen(folder, sharded):
    frozen.SEAL_ALL_BYTES, usual = 1000, frozen.SEAL_ALL_BYTES
    model, teacher = net(0, 128), net(1, 128).requires_grad_(False)
    model[0].requires_grad_(False)
    for module in (model, teacher) if sharded else ():
        fully_shard(module, mesh=init_device_mesh("cpu", (2,)))
    rig = Rig(folder, model, {"teacher": teacher})
    frozen.SEAL_ALL_BYTES = usual
    rig.seal()
    rig.save()
    assert len(rig.state.frozen.starts) == 2
    return weights(model), weights(teacher)


@pytest.mark.parametrize("sharded", [False, True])
def test_frozen_parameters_of_two_ranks_reach_the_checkpoint(tmp_path, ranks, sharded):
    expected = ranks(save_frozen, tmp_path, sharded)[0]
    assert len(list(tmp_path.glob("ckpt/a/step-*/*frozen*"))) == 1 + sharded
    rig = Rig(tmp_path, net(2, 128), {"teacher": net(3, 128)})
    rig.restore(stored=True)
    assert (weights(rig.model), weights(rig.named["teacher"])) == expected


def leave_files(folder):
    """Rank 1 has written its files of step 5, and rank 0 has died before it began."""
    rig = script(folder, "ddp", seed=3)
    rig.seal(5)
    if rig.site.rank:
        rig.checkpoints.save(rig.seals, 1, label(5), {}).result(WAIT_S)


def save_alone(folder):
    rig = script(folder, "ddp")
    rig.seal(5)
    if rig.site.rank == 0:
        saving = rig.checkpoints.save(rig.seals, 1, label(5), {})
        rig.seal(7)     # the slot is free again while rank 0 waits
        assert not saving.done() and rig.checkpoints.labels() == []
        assert all(thread.daemon for thread in threading.enumerate()
                   if thread.name == "viaduct-checkpoints")
    else:
        rig.seal(7)
    rig.site.gather(b"")
    if rig.site.rank:
        rig.seals.write(1, label(5), None)
        saving = rig.checkpoints.save(rig.seals, 1, label(5), {})
    with pytest.raises(ViaductError, match="holds no state") as raised:
        saving.result(WAIT_S)
    return str(raised.value)


def test_rank_0_waits_for_the_ranks_of_its_own_start_and_hears_their_errors(tmp_path, ranks):
    ranks(leave_files, tmp_path)
    assert "rank 1: " in ranks(save_alone, tmp_path)[0]
    ranks(run_and_save, tmp_path, "ddp")
    assert [path.name for path in (tmp_path / "ckpt" / "a").iterdir()] == ["step-00000005"]


def on_two_nodes(folder, width=400):
    """Each rank is a node. 400 gives enough blocks for two parts."""
    model = net(0, width).append(nn.BatchNorm1d(9))
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    site = Site(model)
    site.local_rank, site.local_size = 0, 1
    with mock.patch.object(frozen, "SEAL_ALL_BYTES", 1000):
        rig = Rig(folder, model, {"teacher": net(1, 128).requires_grad_(False)}, site=site)
    rig.seal()
    return rig


def save_on_nodes(folder, width):
    rig, hashed, real = on_two_nodes(folder, width), [], hdf5.write

    def write(*arguments):
        members = real(*arguments)
        hashed.extend(member.name for member in members if arguments[-1].stage != hdf5.PUBLISH)
        return members

    with mock.patch.object(hdf5, "write", write):
        rig.save()
    return hashed, weights(rig.model)


@pytest.mark.parametrize(("width", "encrypts"), [(32, False), (400, False), (400, True)])
def test_each_node_writes_and_hashes_its_share(tmp_path, ranks, width, encrypts):
    if encrypts:
        (tmp_path / "state").mkdir()
        (tmp_path / "spec.yaml").write_text(
            "{viaduct: v1, name: a, parallel: script, worker: {program: a.py}}")
        command("rekey", tmp_path, new_key(tmp_path / "key"))
    (first, expected), (second, _) = ranks(save_on_nodes, tmp_path, width)
    assert first == [0, "state-00000.safetensors", "state-00000-frozen.safetensors"]
    assert second == [1] * (width == 400) + ["state-00001.safetensors"]
    # A later start finds it published, and no node waits for ever.
    assert [hashed for hashed, _ in ranks(save_on_nodes, tmp_path, width)] == [[], []]
    folder, = (tmp_path / "ckpt" / "a").iterdir()
    assert sorted(path.name for path in folder.iterdir()) == sorted(hdf5.all_files(folder))
    assert len(list(folder.glob("*.age"))) == 5 * encrypts
    command("ckpt", "verify", folder)
    rig = Rig(tmp_path, net(2, width).append(nn.BatchNorm1d(9)), {"teacher": net(3, 128)})
    rig.restore(stored=True)
    assert weights(rig.model) == expected and weights(rig.named["teacher"]) == weights(net(1, 128))


def fail_on_node(folder, rank, stage):
    rig, real = on_two_nodes(folder), hdf5.write

    def write(*arguments):
        if (rig.site.rank, arguments[-1].stage) == (rank, stage):
            raise OSError("the disk is full")
        return real(*arguments)

    if (rig.site.rank, stage) == (rank, "seal"):
        rig.seals.write(1, label(1), None)
    with mock.patch.object(hdf5, "write", write):
        error = rig.checkpoints.save(rig.seals, 1, label(1), {}).exception(WAIT_S)
    rig.seal(2)
    rig.save(2)
    assert rig.checkpoints.labels() == [label(2)]
    return str(error or "")


@pytest.mark.parametrize(("rank", "stage"), [
    *((rank, stage) for rank in (0, 1) for stage in ("seal", hdf5.PARTS, hdf5.FILES)),
    (0, hdf5.PUBLISH)])
def test_a_node_that_fails_leaves_none_waiting(tmp_path, ranks, rank, stage):
    errors = ranks(fail_on_node, tmp_path, rank, stage)
    assert ("holds no state" if stage == "seal" else "the disk is full") in errors[rank]
    # Rank 1 fails with rank 0 only if that removes a file which it is still writing.
    assert f"rank {rank}: " in errors[1 - rank] or (rank, errors[1]) == (0, "")
    assert not list(tmp_path.glob("ckpt/a/.new-*/part-*"))


def restore_fails(folder):
    rig = script(folder, "ddp")
    with pytest.raises(ViaductError, match="of another step"):
        rig.seals.open(1)


def test_seals_of_other_steps_or_sizes_do_not_mix(tmp_path, ranks):
    ranks(run_and_save, tmp_path, "ddp")
    assert script(tmp_path, "one").seals.labels() == [None, None]
    shutil.copy(tmp_path / "a-seal-state-1-0", tmp_path / "a-seal-state-1-1")
    ranks(restore_fails, tmp_path)
