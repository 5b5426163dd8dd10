"""The reader of `torch.save` and of distributed checkpoints, compared with PyTorch, and fuzzed."""
import argparse
import collections
import io
import os
import pickle
import random
import subprocess
import sys
import types
import zipfile

import harness
import numpy
import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from viaduct.compress.needs import ExportError
from viaduct.torchrun.export import choice, doubts, first_save, own_loading, source
from viaduct.torchrun.export.files import publish
from viaduct.torchrun.export.saves import (
    distributed,
    entries,
    extras,
    groups,
    pickles,
    tensors,
    torch_save,
)

TRIES = 30000 if harness.FULL else 1000
FORMS = [{}, {"_use_new_zipfile_serialization": False}, {"pickle_protocol": 5}]


def dumped(value, **form):
    file = io.BytesIO()
    torch.save(value, file, **form)
    return file.getvalue()


def window(data):
    return pickles.Window(io.BytesIO(data), 0, len(data))


def groups_in(saved):
    """Of the bytes of a file, or of a folder's files by their names."""
    def open_file(name):
        if name not in saved:
            raise ValueError(f"{name} is missing")
        return window(saved[name])

    save = distributed.Save(".metadata", saved, open_file) if isinstance(
        saved, dict) else torch_save.Save(window(saved))
    return groups.find(save.root)


def beside(found, entry):
    """The values that go into the export with that entry, and the entries that do not."""
    taken = groups.below(found, entry)
    kept, left_out, doubtful, logs = extras.beside(found, taken, {
        name: each.shape for name, each in taken.items()})
    assert not doubtful and not logs
    return {name: each.tolist() for name, each in safetensors.torch.load(
        converted(kept)).items()}, left_out


def converted(taken, saved_bytes=0):
    tensors.check(taken, saved_bytes)
    return b"".join(tensors.encoded(taken))


def weights_in(saved, entry=None):
    chosen = choice.Saved("last.pt", "bare", choice.Written(1, 1), True, entry)
    return safetensors.torch.load(converted(choice.choose_entry(chosen, groups_in(saved),
                                                                entries.Layout())))


def assert_same(found, expected):
    def bits(tensor):
        return tensor.dtype, tensor.shape, tensor.detach().reshape(-1).contiguous().view(
            torch.uint8).tolist()

    assert {name: bits(each) for name, each in found.items()} == {
        name: bits(each) for name, each in expected.items()}


def trained():
    model = nn.Sequential(nn.Conv2d(2, 3, 2), nn.BatchNorm2d(3), nn.Flatten(), nn.Linear(3, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(4, 2, 2, 2)).sum().backward()
    optimizer.step()
    return model, optimizer


@pytest.mark.parametrize("form", FORMS)
def test_each_type_and_view_has_its_bits(form):
    flat = torch.randn(60) * 9
    # The old format cannot store the newer types, and safetensors.torch cannot load the newest.
    types = [name for name in tensors.WIDTHS if "e8m0" not in name and (
        form != FORMS[1] or not name.startswith(("float8", "uint16", "uint32", "uint64")))]
    marked = torch.randn(2, 2)
    marked.note = "an attribute"
    state = {**{name: flat.to(getattr(torch, name)) for name in types},
             "transposed": flat.view(6, 10).t(), "slice": flat[7:19].view(3, 4),
             "column": flat.view(6, 10)[:, 3:4], "expanded": flat[:3].expand(4, 3),
             "scalar": flat[5], "empty": flat[:0].view(0, 3), "tied": flat, "marked": marked,
             "parameter": nn.Parameter(flat.clone()),
             "last": flat.view(1, 3, 4, 5).contiguous(memory_format=torch.channels_last)}
    data = dumped(state, **form)
    assert torch_save.is_save("any", data[:torch_save.HEAD_BYTES])
    assert_same(weights_in(data), state)


@pytest.mark.parametrize("form", FORMS)
def test_the_weights_are_found_among_other_entries(form):
    model, optimizer = trained()
    cycle = []
    cycle.append(cycle)
    data = dumped({"args": argparse.Namespace(rate=1, names={"a"}), "cycle": cycle, (1, 2): 3,
                   "state": {"net": model.state_dict(), "adam": optimizer.state_dict()},
                   "whole": optimizer, "random": torch.get_rng_state(), "loss": torch.tensor(1.0),
                   "norm": {"mean": torch.ones(3)}, "std": torch.ones(3)}, **form)
    assert_same(weights_in(data), model.state_dict())
    assert beside(groups_in(data), "state.net") == ({"std": [1] * 3, "norm.mean": [1] * 3}, [])


@pytest.mark.parametrize("form", FORMS)
def test_a_module_that_was_saved_whole_gives_its_state(form):
    model, _ = trained()
    model.append(model[0])
    model.register_buffer("passing", torch.ones(2), persistent=False)
    assert_same(weights_in(dumped({"model": model}, **form)), model.state_dict())


@pytest.mark.parametrize("average", [dict, lambda state: {"shadow": list(state.values())}])
def test_a_second_model_needs_a_choice(average):
    state, other = (trained()[0].state_dict(prefix="model.") for _ in range(2))
    data = dumped({"state_dict": state, "ema": average(other)})
    with pytest.raises(ExportError, match=r"one of ':ema(.shadow)?', ':state_dict'"):
        weights_in(data)
    with pytest.raises(ExportError, match="no entry 'state'"):
        weights_in(data, "state")
    assert_same(weights_in(data, "state_dict"), state)
    assert_same(weights_in(data, "state_dict.model"),
                {name.removeprefix("model."): each for name, each in state.items()})


def test_a_model_named_opt_is_not_taken_for_an_optimizer():
    model, optimizer = trained()
    state = model.state_dict()
    assert_same(weights_in(dumped({"net": state, "opt": optimizer.state_dict()})), state)
    with pytest.raises(ExportError, match="one of ':opt_model', ':teacher'"):
        weights_in(dumped({"opt_model": state, "teacher": trained()[0].state_dict()}))


@pytest.mark.parametrize(("saved", "own", "plain"), [
    ("module._orig_mod.a _orig_mod.module.b", "", "a b"), ("module.a b", "", "module.a b"),
    ("net._orig_mod.a my_orig_mod.b", "", "net.a my_orig_mod.b"),
    ("module.a", "module.a", "module.a"), ("module.module.a", "module.a", "module.a"),
    ("_orig_mod.a a", "", "_orig_mod.a a")])
def test_the_prefixes_of_wrappers_are_removed(saved, own, plain):
    assert list(groups.plain_names(saved.split(), own.split()).values()) == plain.split()


@pytest.mark.parametrize("odd", [
    lambda: torch.eye(3).to_sparse(), lambda: torch.ones(2, 2, dtype=torch.complex64).conj(),
    lambda: torch.ones(2, 2, device="meta"), lambda: torch.ones(2, 2, dtype=torch.complex128)])
def test_a_tensor_that_cannot_be_read_is_not_dropped(odd):
    with pytest.raises(ValueError, match="the tensor 'odd'"):
        weights_in(dumped({"weight": torch.ones(2, 2), "odd": odd()}))


def test_the_placeholders_of_a_sharded_model_are_refused():
    with pytest.raises(ValueError, match="one rank's part"):
        weights_in(dumped({"module": {"a.weight": torch.ones(0), "a.bias": torch.ones(3)}}))


def test_predictions_are_no_model():
    found = groups_in(dumped({"logits": torch.ones(2, 2)}))
    assert not groups.has_model(found, ()) and not groups.has_model(found, ["weight"])
    assert groups.has_model(found, ["logits"])
    assert groups.has_model(groups_in(dumped(trained()[0].state_dict())), ())


def test_a_small_save_cannot_fill_the_disk():
    with pytest.raises(ValueError, match="64 times"):
        weights_in(dumped({"weight": torch.ones(1).expand(1 << 20, 1 << 20)}))


SHARDS = """
import os, sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.tensor import Replicate, Shard, distribute_tensor, init_device_mesh
child = os.fork()
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", world_size=2, rank=int(not child))
mesh, whole = init_device_mesh("cpu", (2,)), torch.load(f"{sys.argv[1]}/whole.pt")
ways = {"rows": Shard(0), "columns": Shard(1), "one_row": Shard(0), "count": Replicate()}
model = {name: distribute_tensor(whole[name], mesh, [way]) for name, way in ways.items()}
dcp.save({"app": {"model": model, "optim": {"state": model}, "step": 3}},
         checkpoint_id=f"{sys.argv[1]}/save")
torch.save(model, f"{sys.argv[1]}/rank{dist.get_rank()}.pt")
dist.barrier()
os._exit(os.wait()[1] != 0 if child else 0)
"""


def files_in(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.full
def test_the_shards_of_two_ranks_are_joined(tmp_path):
    whole = {"rows": torch.randn(5, 3), "columns": torch.randn(3, 5).bfloat16(),
             "one_row": torch.randn(1, 4), "count": torch.tensor(7)}
    torch.save(whole, tmp_path / "whole.pt")
    subprocess.run([sys.executable, "-c", SHARDS, tmp_path], check=True,
                   env={**os.environ, "GLOO_SOCKET_IFNAME": "lo"})
    saved = files_in(tmp_path / "save")
    assert_same(weights_in(saved), whole)
    del saved["__1_0.distcp"]
    with pytest.raises(ValueError, match="is missing"):
        weights_in(saved)
    with pytest.raises(ValueError, match="is sharded"):     # one rank's part is not the model
        weights_in((tmp_path / "rank0.pt").read_bytes())


class Runs:
    def __init__(self, *call):
        self.call = call

    def __reduce__(self):
        return self.call


def test_no_code_of_a_save_runs(tmp_path, monkeypatch):
    mark, state = tmp_path / "ran", trained()[0].state_dict()
    (tmp_path / "imported.py").write_text(f"open({str(mark)!r}, 'w')")
    monkeypatch.syspath_prepend(tmp_path)
    calls = [Runs(os.mkdir, (str(mark),)), Runs(exec, (f"open({str(mark)!r}, 'w')",)),
             Runs(collections.OrderedDict, (), None, None, iter([(Runs(os.mkdir, (mark,)), 1)]))]
    for form in FORMS:
        assert_same(weights_in(dumped({"model": state, "config": calls}, **form)), state)
    dcp.save({"model": state}, checkpoint_id=tmp_path / "save", no_dist=True)
    saved = files_in(tmp_path / "save")
    metadata = pickle.loads(saved[".metadata"])
    metadata.storage_meta = calls
    assert_same(weights_in({**saved, ".metadata": pickle.dumps(metadata)}), state)
    for text in (b"cimported\nx\n.", b"(iimported\nx\n.", b"(cimported\nx\no."):
        pickles.load(window(text))
    assert not mark.exists()
    pickle.loads(pickle.dumps(calls[0]))
    assert mark.exists()


@pytest.mark.parametrize("data", [
    b")" + b"\x85" * 200_000 + b"q\x00}h\x00Ns.",     # a deep tuple as a key
    b"Nr\xff\xff\xff\x7f.", b"]q\x00" + b"h\x00h\x00\x86q\x00" * 200 + b"."],
    ids=["deep", "far memo", "doubling"])
def test_a_pickle_of_an_extreme_shape_is_read(data):
    assert groups.find(pickles.load(window(data))) == []


@pytest.mark.parametrize("nested", [
    lambda depth: b"]" * depth + b"a" * (depth - 1), lambda depth: b"(" * depth + b"l" * depth,
    lambda depth: b"N" + b"\x85" * depth], ids=["lists", "marks", "tuples"])
def test_a_save_may_be_nested_up_to_a_limit(nested):
    assert groups.find(pickles.load(window(nested(pickles.DEPTH_MAX) + b"."))) == []
    for depth in pickles.DEPTH_MAX + 5, 100_000:
        with pytest.raises(ValueError, match="nested more than 1000 levels"):
            groups.find(pickles.load(window(nested(depth) + b".")))


def test_a_pickle_has_limits(monkeypatch):
    with pytest.raises(ValueError, match="expected"):
        pickles.load(window(b"\x8e" + (1 << 60).to_bytes(8, "little")))
    for limit, words in ("BYTES_MAX", "bytes"), ("OPCODES_MAX", "opcodes"):
        with monkeypatch.context() as patch:
            patch.setattr(pickles, limit, 50)
            with pytest.raises(ValueError, match=f"more than 50 {words}"):
                pickles.load(window(pickle.dumps(list(range(99)))))


def spliced(data, dice, start=0, end=None):
    """Mostly of the same length, so that the offsets around the place stay valid."""
    at, other = (dice.randrange(start, end or len(data)) for _ in range(2))
    new = dice.choice((dice.randbytes(1), data[other:other + dice.randrange(1, 9)], b"\0", b"\xff"))
    return data[:at] + new + data[at + (len(new) if dice.random() < 0.9 else 0):]


@pytest.mark.parametrize("kind", ["archive", "old", "module", "distributed"])
def test_a_damaged_save_is_refused_or_gives_a_valid_file(kind, seed, tmp_path):
    dice, outcomes = random.Random(seed), set()
    state = {"a": torch.ones(2, 3).t(), "b": torch.ones(2, dtype=torch.int64)}
    if kind == "distributed":
        dcp.save({"model": state, "step": 1}, checkpoint_id=tmp_path, no_dist=True)
        whole = files_in(tmp_path)
    else:
        whole = dumped(nn.Linear(2, 2) if kind == "module" else state, **FORMS[kind == "old"])
    for _ in range(TRIES):
        if kind == "distributed":
            name = dice.choice([".metadata", *whole])
            damaged = {**whole, name: spliced(whole[name], dice)}
        elif kind != "old" and dice.random() < 0.7:
            size = zipfile.ZipFile(io.BytesIO(whole)).infolist()[0].file_size
            damaged = spliced(whole, dice, 64, 64 + size)
        else:
            damaged = spliced(whole, dice)
        try:
            data = converted(groups.below(groups_in(damaged), ""))
        except ValueError:
            outcomes.add("refused")
            continue
        safetensors.deserialize(data)
        outcomes.add("taken")
    assert outcomes == {"taken", "refused"}


def test_a_hub_needs_no_pytorch_for_the_default_export():
    check = "import sys, viaduct.torchrun.export.stage; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", check], cwd=harness.ROOT / "python", check=True)


def listing(text):
    """Of words PATH:STEP:CONTENT, the oldest first."""
    rows = (word.split(":") for word in text.split())
    return {path: choice.Written(int(step), age, content)
            for age, (path, step, content) in enumerate(rows)}


@pytest.mark.parametrize(("text", "named", "chosen", "opened"), [
    ("best.pt:4:w1 last.pt:9:w2 log.csv:10:x", None, "last.pt", 2),
    ("best.pt:9:w last.pt:9:w optimizer.pt:9:x", None, "best.pt", 3),
    ("best.pt:1:w1 model_and_optimizer.pt:9:w2", None, "model_and_optimizer.pt", 1),
    ("epoch=7.ckpt:9:w1 epoch=8.ckpt:9:w2 last.ckpt:9:w2", None, "last.ckpt", 2),
    ("model.safetensors:4:w1 last.pt:9:w2", None, "model.safetensors", 0),
    ("model.safetensors:9:w1 a/last.pt:4:w2", "a:ema", "a/last.pt", 1),
    ("step4/.metadata:4:w1 step9/.metadata:8:w2 step9/__0_0.distcp:9:x", ":", "step9/.metadata", 2),
    ("best.pt:4:w1 last.pt:9:w2", "./best.pt", "best.pt", 1)])
def test_the_newest_file_with_weights_is_chosen(text, named, chosen, opened):
    files, asked = listing(text), []

    def has_weights(path):
        asked.append(path)
        return files[path].content.startswith("w")

    assert choice.choose(files, named, True, has_weights).path == chosen
    assert len(asked) == opened


@pytest.mark.parametrize("names", [
    "best.pt last.pt", "ckpt/last.pt ema.pt", "checkpoint_900.pt model_ema.pt"])
def test_two_files_of_one_step_need_a_choice(names):
    with pytest.raises(ExportError, match=f"several models: {', '.join(names.split())}"):
        choice.choose(listing("{}:9:w1 {}:9:w2".format(*names.split())), None, True, bool)


def test_the_files_beside_the_weights_are_named():
    files = listing("a/step9.pt:9:w a/step10.pt:10:w a/optimizer.pt:10:x a/norm.json:1:x b:1:x")
    saved = choice.choose(files, None, True, lambda path: path.startswith("a/step"))
    assert choice.left_out(saved, files) == ["a/norm.json"]
    files = listing("rank0.pt:9:w rank1.pt:9:w2 trainer_state.json:9:x")
    assert choice.left_out(choice.choose(files, "rank0.pt", True, bool), files) == ["rank1.pt"]
    assert choice.counted(["one", "two", "three"], letters=10) == "one, two, and 1 more"


@pytest.mark.parametrize(("text", "named"), [
    ("last.pt:9:w scaler.pkl:1:x feature_scaler.joblib:1:x", "feature_scaler.joblib scaler.pkl"),
    ("a/.metadata:9:w a/__0_0.distcp:9:x b/.metadata:4:w norm.json:1:x", "norm.json")])
def test_a_normalizer_beside_the_save_is_named(text, named):
    files = listing(text)
    saved = choice.choose(files, None, True, lambda path: files[path].content == "w")
    assert choice.left_out(saved, files) == named.split()


@pytest.mark.parametrize("form", FORMS)
def test_a_normalizer_inside_the_save_is_kept(form):
    state = trained()[0].state_dict()
    data = dumped({"model": state, "mean": numpy.ones(3), "scaler": {"std": torch.ones(1, 3)},
                   "fitted": argparse.Namespace(scale=numpy.ones(3, "f4")),
                   "random": numpy.random.get_state(), "loss": numpy.float64(1),
                   "grad_scaler": torch.amp.GradScaler("cpu").state_dict(),
                   "optimizer": [numpy.ones(3)]}, **form)
    assert_same(weights_in(data), state)
    assert beside(groups_in(data), "model") == (
        {"mean": [1] * 3, "scaler.std": [[1] * 3], "fitted.scale": [1] * 3}, [])


@pytest.mark.parametrize("form", FORMS)
def test_a_learned_scalar_beside_the_weights_is_kept(form):
    found = groups_in(dumped({
        "model": trained()[0].state_dict(), "logit_scale": torch.tensor(2.6), "step": 9,
        "loss_weight": nn.Parameter(torch.tensor(0.5)), "loss": torch.tensor(0.1),
        "head": {"temperature": torch.tensor(0.07)}, "scaler": {"mean": torch.tensor(0.1)}},
        **form))
    assert beside(found, "model") == (pytest.approx(
        {"logit_scale": 2.6, "loss_weight": 0.5, "head.temperature": 0.07, "scaler.mean": 0.1}), [])


@pytest.mark.parametrize("form", FORMS)
def test_an_ordinary_save_leaves_nothing_out(form):
    model, optimizer = trained()
    one = torch.tensor(1.0)
    found = groups_in(dumped({
        "model": model.state_dict(), "opt": optimizer.state_dict(), "step": one, "epoch": one,
        "seen": torch.tensor(7), "best_val_loss": one, "best_acc1": one, "losses": [one, one],
        "loss": model(torch.randn(4, 2, 2, 2)).sum(), "metrics": {"mAP": one}, "lr": one,
        "rng": torch.get_rng_state(), "scaler": {"scale": one, "growth_factor": 2.0},
        "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1).state_dict(),
        "callbacks": {"ModelCheckpoint": {"kth_value": one, "best_k_models": {"a.ckpt": one}}}},
        **form))
    assert beside(found, "model") == ({}, [])


class InMemory(source.Source):
    """Of PATH: (STEP, BYTES)."""

    def __init__(self, saves):
        self.saves, self._groups, self._windows, self._archives = saves, {}, {}, {}
        self.files = {path: choice.Written(step, 0) for path, (step, _) in saves.items()}
        self.copy = types.SimpleNamespace(entries={
            path: window(data) for path, (_, data) in saves.items()})

    def _open(self, path):
        return window(self.saves[path][1])


def test_a_final_save_equals_the_checkpoint_with_its_weights():
    model, optimizer = trained()
    saves = {"step9.pt": (9, dumped({"model": model.state_dict(prefix="module.")})),
             "optimizer.pt": (9, dumped(optimizer.state_dict())),
             "model.pt": (9, dumped(model.state_dict()))}
    assert InMemory(saves).choose(None, True).path == "model.pt"
    with pytest.raises(ExportError, match="several models"):
        InMemory({**saves, "model.pt": (9, dumped(trained()[0]))}).choose(None, True)


def doubt_about(saves, **options):
    try:
        doubts.settled(saves, options, True, [])
    except ExportError as why:
        return str(why)
    return ""


@pytest.mark.parametrize(("path", "step", "stops"), [
    ("final/model.pkl", 9, True), ("final.onnx", 9, True), ("final.onnx", 4, False),
    ("final/predictions.pkl", 9, False), ("model_config.yaml", 9, False)])
def test_a_later_model_in_an_unread_format_needs_a_choice(path, step, stops):
    saves = InMemory({"step4.pt": (4, dumped(trained()[0])), path: (step, b"other")})
    said = doubt_about(saves)
    assert f"may be step4.pt or {path}." in said if stops else not said
    assert not doubt_about(saves, weights="step4.pt")


def layer(kind):
    """Its number in the model, and the value of its weights."""
    return dumped({f"layers.{kind[0]}.weight": torch.full((2, 2), float(kind[1]))})


def exported(text, **options):
    """Of words PATH:STEP:LAYER. Returns the refusal."""
    return doubt_about(InMemory({path: (each.step, layer(each.content) if each.content else b"PK")
                                 for path, each in listing(text).items()}), **options)


@pytest.mark.parametrize(("text", "named", "other"), [
    ("ckpt_0.pt:9:01 ckpt_1.pt:9:11", None, "ckpt_1.pt"),
    ("stage0.pt:8:01 stage1.pt:9:11", None, "stage0.pt"),
    ("tp0/model.pt:9:01 tp1/model.pt:9:01 tp2/model.pt:9:02", "tp0", "tp2/model.pt")])
def test_one_part_of_a_model_is_refused(text, named, other):
    said = exported(text, weights=named)
    assert f"because {other} has other weights" in said and choice.JOIN_PARTS in said


@pytest.mark.parametrize(("text", "named"), [
    ("rank0.pt:9:01 rank1.pt:9:01", None), ("epoch1.pt:9:01 epoch2.pt:9:02", None),
    ("model_8.pt:8:01 model_9.pt:9:02", None), ("stage1.pt:4:01 stage2.pt:9:11", None),
    ("best.pt:9:01 last.pt:9:02", "best.pt"), ("step8.pt:8:01 step9.pt:9:", "step8.pt")])
def test_replicas_and_earlier_saves_are_no_parts(text, named):
    assert exported(text, weights=named) == ""


def test_the_model_of_the_user_decides_whether_a_save_is_whole():
    assert exported("net0.pt:9:01 net1.pt:9:11", weights="net0.pt", model=nn.Linear(2, 2)) == ""


def test_the_files_of_several_ranks_are_refused_with_the_way_to_join_them():
    said = exported("rank0.pt:9:01 rank1.pt:9:11")
    assert "rank0.pt, rank1.pt" in said and choice.JOIN_PARTS in said


def test_an_unreadable_pickle_does_not_fail_the_export_of_safetensors():
    saves = {"stats.pt": (9, dumped(torch.ones(2))[:200])}
    with pytest.raises(ExportError, match="cannot read stats.pt"):
        own_loading.saves_among(["/out/stats.pt"], InMemory(saves))
    assert own_loading.saves_among(
        ["/out/stats.pt"], InMemory({**saves, "model.safetensors": (9, b"")})) == []


def test_published_files_have_the_mode_of_new_files(tmp_path):
    (tmp_path / "model.safetensors").touch(0o400)
    publish(tmp_path, tmp_path / "float")
    (tmp_path / "new").touch()
    assert (tmp_path / "float/model.safetensors").stat().st_mode == (
        tmp_path / "new").stat().st_mode


@pytest.mark.parametrize("fails", [False, True])
def test_a_pruned_copy_is_no_problem_of_the_save(tmp_path, monkeypatch, fails):
    def problem(folder, wishes):
        (tmp_path / wishes["pruned"]).unlink(missing_ok=True)
        return (tmp_path / "blob").read_text() if fails else "damaged"

    monkeypatch.setattr(first_save, "problem", problem)
    (tmp_path / "blob").write_text("damaged")
    assert first_save.problem_unless_pruned(tmp_path, {"pruned": "none"}) == "damaged"
    for _ in range(2):      # while it is read, and before
        assert first_save.problem_unless_pruned(tmp_path, {"pruned": "blob"}) is None
