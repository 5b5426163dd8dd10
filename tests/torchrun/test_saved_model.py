"""The export of what a `parallel: torchrun` program has saved.

tests/long/test_saved_models.py has models of transformers, a hub, a key and a server.
"""
import hashlib
import math
import struct
from pathlib import Path
from typing import Optional

import harness
import pytest
import safetensors.torch
import torch
from torchrun.runs import World

from viaduct import safetensors_header
from viaduct.compress import finite
from viaduct.compress.needs import ExportError
from viaduct.torchrun.export import choice, outlook

SAVES = """
import json, os, pathlib, struct, sys
def save(name, key, shape, *values):
    head = json.dumps({key: {"dtype": "F32", "shape": shape,
                             "data_offsets": [0, 4 * len(values)]}}).encode()
    pathlib.Path("out", name).write_bytes(
        struct.pack("<Q", len(head)) + head + struct.pack(f"<{len(values)}f", *values))
    return {key: name}
with open("starts", "a") as file:
    file.write("x")
os.makedirs("out", exist_ok=True)
pathlib.Path("out/state.pt").write_text("a pickle")
if sys.argv[1:]:
    pathlib.Path("out/net.safetensors.index.json").write_text(json.dumps({"weight_map": {
        **save("net-1-of-2.safetensors", "module.weight", [2, 1], -1, 1),
        **save("net-2-of-2.safetensors", "module.bias", [2], 1.5, -1.5)}}))
"""
GIVES = """
import torch
def export():
    return {"model": torch.nn.Linear(1, 2),
            "eval": [(torch.tensor([x]), int(x > 0)) for x in (-1.0, 1.0, 2.0, 3.0)]}
"""


def world_of(folder: Path, *args: str) -> World:
    (folder / "train.py").write_text(SAVES)
    return World(folder, folder / "train.py", *args, ranks=(1,), saves="out", export={})


def test_bare_weights_are_published_and_later_judged(workspace: Path) -> None:
    world = world_of(workspace, "safetensors")
    report = world.completed()
    (weights,) = (world.dir / "export/float").iterdir()
    assert report["weights_sha256"] == hashlib.sha256(weights.read_bytes()).hexdigest()
    assert report["export"]["saved"]["path"] == "net.safetensors.index.json"
    assert [each["passed"] for each in report["export"]["models"]] == [None]
    assert "warning" not in report["export"]
    assert "seed" not in (world.dir / "export/card/model-card.md").read_text()
    done = harness.viaduct("models", "register", world.dir, "--registry", workspace / "models")
    assert done.returncode == 3 and "has only safetensors" in done.stderr, done.stderr

    for script, code, words in ((workspace / "train.py", 3, "must define a function export()"),
                                ("none.py", 3, "is no file"), ("start", 2, "never starts")):
        done = harness.viaduct("export", world.dir, f"export.script={script}")
        assert (done.returncode, words in done.stderr) == (code, True), done.stderr
    for words in (("export", world.dir, "--out", workspace / "files"),
                  ("ckpt", "convert", world.dir, workspace / "model.safetensors")):
        done = harness.viaduct(*words)
        assert done.returncode == 2 and "torchrun" in done.stderr, done.stderr

    (workspace / "beside_the_program.py").touch()
    (workspace / "work/gives.py").write_text("import beside_the_program" + GIVES)
    assert world.viaduct("export", world.dir, "export.script=gives.py").wait() == 0, world.story()
    (judged,) = harness.report(world.dir)["export"]["models"]
    assert (judged["metric"], judged["score"], judged["passed"]) == ("accuracy", 0.75, True)
    assert [path.read_text() for path in workspace.rglob("starts")] == ["x"]


def test_a_save_without_a_model_fails_only_an_export_that_was_asked_for(workspace: Path) -> None:
    world = world_of(workspace)
    report = world.completed()
    assert report["weights_sha256"] is None and "it has state.pt" in report["export"]["missing"]
    assert "not exported" in world.terminal() and not (world.dir / "export/float").exists()
    done = harness.viaduct("export", world.dir)
    assert done.returncode == 3 and "has no model" in done.stderr


def layer_with(key: str, dtype: str, data: bytes, sibling: str = "num_batches_tracked") -> bytes:
    tensors = [(f"norm.{sibling}", "I64", [1], 8), ("norm.scale", "F32", [2], 8),
               (f"norm.{key}", dtype, [1], len(data))]
    return safetensors_header.encode(tensors) + bytes(16) + data


def test_a_spoiled_running_statistic_is_not_published(workspace: Path) -> None:
    world = world_of(workspace)
    saved = layer_with("running_var", "F32", struct.pack("<f", math.nan))
    (workspace / "train.py").write_text(
        SAVES + f'pathlib.Path("out/model.safetensors").write_bytes({saved!r})')
    assert "'norm.running_var' is NaN" in world.completed()["export"]["missing"]
    assert not (world.dir / "export/float").exists()


@pytest.mark.parametrize(("dtype", "code", "largest"), [
    ("F64", "d", 1.7e308), ("F32", "f", 3.4e38), ("BF16", "f", 3.4e38), ("F16", "e", 65504)])
def test_only_a_statistic_or_a_weight_must_be_finite(tmp_path: Path, dtype: str, code: str,
                                                     largest: float) -> None:
    def check(name: str, value: float, **options: str) -> None:
        data = struct.pack(f"<{code}", value)[2 * (dtype == "BF16"):]
        path = tmp_path / "model.safetensors"
        path.write_bytes(layer_with(name, dtype, data, **options))
        finite.check(path)

    check("mask", -math.inf)
    check("running_mean", math.nan, sibling="count")
    check("running_mean", -largest)
    with pytest.raises(ExportError, match="NaN or infinite"):
        check("running_mean", -math.inf)
    check("weight", largest)
    with pytest.raises(ExportError, match="NaN or infinite"):
        check("weight", math.nan)
    for name in ("bias_k", "weight_ih_l0", "in_proj_weight", "parametrizations.weight.original0"):
        with pytest.raises(ExportError, match=f"'norm.{name}' is NaN"):
            check(name, math.nan)
    for name in ("last_weights", "best_weight_norm", "weight_net.last_loss"):
        check(name, math.nan)
    check("weight_fake_quant.activation_post_process.min_val", math.inf)


def test_a_diverged_model_is_refused_whatever_its_tensors_are_called(tmp_path: Path) -> None:
    def check(**tensors: list[float]) -> None:
        path = tmp_path / "model.safetensors"
        path.write_bytes(safetensors_header.encode(
            (name, "F32", [len(values)], 4 * len(values)) for name, values in tensors.items())
            + b"".join(struct.pack(f"<{len(values)}f", *values) for values in tensors.values()))
        finite.check(path)

    check(w_in=[1.0] * 3, placeholder=[math.nan] * 3, weight=[])
    check(w_in=[1.0], mask=[-math.inf] * 9)
    check(w_in=[math.nan, 1.0])
    check(bank=[math.nan] * 1024 + [1.0] * 50_000)
    for rows in (1024, 2048, 50_000):
        check(weight=[0.0] * rows + [-math.inf])        # the padding's row is masked
    with pytest.raises(ExportError, match="'weight' is NaN"):
        check(weight=[1.0] * 50_000 + [math.nan] * 1024)        # only new tokens were trained
    for name in ("weight", "table"):        # an embedding's padding gets no gradient
        with pytest.raises(ExportError, match=f"'{name}' is NaN"):
            check(**{name: [0.0] * 16 + [math.nan] * 50_000})
    with pytest.raises(ExportError, match="'w_out' is NaN"):
        check(w_in=[math.nan] * 2, w_out=[-math.nan] * 3, positions=[1.0] * 4)


def checked(folder: Path, tensors: dict) -> Optional[str]:
    safetensors.torch.save_file(tensors, folder / "model.safetensors")
    return finite.check(folder / "model.safetensors")


def test_any_nan_stops_a_save_that_follows_a_divergence(tmp_path: Path) -> None:
    assert checked(tmp_path, {"weight": torch.ones(4), "table": torch.tensor([1, math.nan])})
    with pytest.raises(ExportError, match="'table' is NaN"):
        finite.check(tmp_path / "model.safetensors", has_diverged=True)


def test_masks_and_observers_get_no_warning(tmp_path: Path) -> None:
    observer = {"min_val": torch.tensor(math.inf), "max_val": torch.tensor(-math.inf)}
    for masked in (slice(1024), slice(20_000, 40_000), slice(-1024, None)):
        table = torch.zeros(50_000, 2)
        table[masked] = -math.inf
        assert checked(tmp_path, {"weight": table, "bias": table[:, 0].clone(), **observer}) is None


@pytest.mark.parametrize("name", ["best_weight", "bias_scale", "bank", "prompt"])
def test_what_may_be_a_placeholder_only_gets_a_warning(tmp_path: Path, name: str) -> None:
    said = checked(tmp_path, {"weight": torch.ones(4), name: torch.full((3000,), math.nan)})
    assert f"'{name}' has NaN or infinity in 3000 of 3000 numbers" in said
    with pytest.raises(ExportError, match=f"'{name}' is NaN"):
        finite.check(tmp_path / "model.safetensors", is_adapter=True)


@pytest.mark.parametrize("dtype", [
    "float64", "float32", "float16", "bfloat16", "complex64", "float8_e4m3fn", "float8_e5m2",
    "float8_e4m3fnuz", "float8_e5m2fnuz"])
def test_nan_is_found_in_any_place(tmp_path: Path, monkeypatch, dtype: str) -> None:
    monkeypatch.setattr(finite, "BLOCK_BYTES", 16)      # so that rows span blocks
    kind = getattr(torch, dtype)
    nan = complex(math.nan, math.nan) if kind.is_complex else math.nan
    sound = torch.full((9, 7), -torch.finfo(kind).max, dtype=kind)
    sound[4:] = 1
    assert checked(tmp_path, {"weight": sound}) is None
    for row in range(9):
        table = sound.clone()
        table[row] = nan        # it may be the padding
        assert f"in {14 if kind.is_complex else 7} of" in checked(tmp_path, {"weight": table})
        table[row - 3, 0] = nan
        with pytest.raises(ExportError, match="'weight' is NaN"):
            checked(tmp_path, {"weight": table})


def test_a_weight_that_has_overflowed_is_published_with_a_warning(workspace: Path) -> None:
    world = world_of(workspace)
    (workspace / "train.py").write_text(
        SAVES + 'save("model.safetensors", "head.weight", [2], 1, float("inf"))')
    words = "'head.weight' has NaN or infinity in 1 of 2 numbers"
    assert words in world.completed()["export"]["warning"]
    assert words in " ".join(world.terminal().split())
    assert (world.dir / "export/float/model.safetensors").exists()


@pytest.mark.parametrize("hub", [True, False])
def test_a_hub_without_a_checkpoint_points_to_its_sites(workspace: Path, hub: bool) -> None:
    (workspace / "train.py").write_text("raise SystemExit(1)")
    world = World(workspace, workspace / "train.py", ranks=(1,), saves="out", export={}, hub=hub)
    run = world.start()
    if hub:
        world.join("a")
    world.wait_for(lambda: run.poll() is not None)
    done = harness.viaduct("export", world.dir)
    assert (done.returncode, "at a site that has saved" in done.stderr) == (4, hub), done.stderr


def test_the_spec_keeps_the_file_and_needs_the_folder(workspace: Path) -> None:
    world = world_of(workspace, "safetensors")
    (workspace / "work/a b.py").write_text("def export(): return {'weights': 'other'}")
    assert "no model at 'other'" in world.failed("export.script=a b.py")
    done = harness.viaduct("validate", world.spec, "export.to=[gguf]", "checkpoint={}")
    assert done.returncode == 2 and "takes the model from checkpoint.folder" in done.stderr


def test_a_missing_tool_is_named_before_the_training(workspace: Path) -> None:
    said = world_of(workspace).failed("export={to: [compressed-tensors], quantize: {bits: 8}}",
                                      VIADUCT_LLMCOMPRESSOR_PYTHON=str(workspace / "none"))
    assert "needs llmcompressor" in said and not list(workspace.rglob("starts"))


def test_the_script_of_the_export_is_tried_before_the_training(workspace: Path) -> None:
    world = world_of(workspace, "safetensors")
    (workspace / "work/gives.py").write_bytes(      # as Notepad saves it
        "def export():\r\n    return {'evals': []}".encode("utf-8-sig"))
    assert world.start("export.script=gives.py", VIADUCT_EXPORT_TRIAL="on").wait() == 3
    assert "must return a dict" in world.terminal() and not list(workspace.rglob("starts"))


@pytest.mark.parametrize(("to", "has_script", "held", "words"), [
    ("gguf", False, (["LlamaForCausalLM"], True), ""),
    ("huggingface", False, (["BertModel"], False), ""),
    ("onnx", True, ([], False), ""),
    ("onnx", False, ([], False), "MODULE"),
    ("onnx", False, (["BertModel"], True), "own samples"),
    ("gguf", False, (["LlamaForCausalLM"], False), "tokenizer")])
def test_what_the_export_will_lack(to: str, has_script: bool, held: tuple[list[str], bool],
                                   words: str) -> None:
    text = outlook.lack([to], has_script, outlook.Held(*held))
    assert words in text and bool(text) == bool(words)


@pytest.mark.full
def test_the_first_step_names_an_export_that_will_fail(workspace: Path) -> None:
    world = world_of(workspace)
    (workspace / "train.py").write_text(
        "import torch\ntorch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()\n")
    world.failed("export.to=[onnx]")
    assert "export_will_fail" in [each["kind"] for each in harness.report(world.dir)["notices"]]


def listing(text: str) -> dict[str, choice.Written]:
    """Of words PATH:STEP, the oldest first."""
    pairs = (word.split(":") for word in text.split())
    return {f"{path}.safetensors": choice.Written(int(step), age)
            for age, (path, step) in enumerate(pairs)}


@pytest.mark.parametrize(("text", "named", "chosen"), [
    ("model:9 checkpoint-9/model:9 ref/model:9", None, "model"),
    ("final/model:9 checkpoint-9/model:9", None, "final/model"),
    ("model:4 checkpoint-8/model:8", None, "checkpoint-8/model"),
    ("step_9:10 step_10:10 optimizer:10", None, "step_10"),
    ("unet/model:9 ema/model:9", "ema/", "ema/model")])
def test_the_newest_save_is_chosen(text: str, named: Optional[str], chosen: str) -> None:
    assert choice.choose(listing(text), named, True).path == f"{chosen}.safetensors"


@pytest.mark.parametrize(("text", "words"), [
    ("unet/model:9 ema/model:9", "several models"), ("step9/rank0:9 step9/rank1:9", "several"),
    ("base/model:0", "that this training has saved")])
def test_no_model_is_guessed(text: str, words: str) -> None:
    with pytest.raises(ExportError, match=words):
        choice.choose(listing(text), None, True)


@pytest.mark.parametrize(("text", "beside", "words"), [
    ("unet/weights:9 text_encoder/model:9", "text_encoder/config.json", "several models"),
    ("model:9 2_Dense/model:9", "modules.json", "weights in 2_Dense")])
def test_no_part_passes_for_the_model(text: str, beside: str, words: str) -> None:
    described = {beside: choice.Written(9, 0), "config.json": choice.Written(9, 0)}
    with pytest.raises(ExportError, match=words):
        choice.choose({**listing(text), **described}, None, True)
    assert choice.choose({**listing("model:9 head:9"), **described}, None, True).kind != "bare"


def test_an_export_does_not_drop_the_pooling_unasked() -> None:
    saved = {**listing("model:9"), **dict.fromkeys(
        ("config.json", "modules.json", "1_Pooling/config.json"), choice.Written(9, 0))}
    with pytest.raises(ExportError, match="the module 1_Pooling"):
        choice.choose(saved, None, True)
    assert choice.choose(saved, ".", True).kind == "pretrained"
