"""What the export takes from each form of a save. The saves come from the real libraries."""
import argparse
import contextlib
import copy
import json
import os
import pickle
import random
import re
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
from torch.distributed.checkpoint._extension import ZStandard
from torch.distributed.checkpoint.filesystem import SerializationFormat
from torchrun.recorded import Rank
from torchrun.saved_folders import Folder, assert_equal

from viaduct.compress.needs import ExportError
from viaduct.torchrun.export import models
from viaduct.torchrun.folder.contents import layout


@pytest.fixture
def out(tmp_path, monkeypatch):
    return Folder(tmp_path, monkeypatch)


def net(kind="plain"):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 3), nn.Linear(3, 6),
                          nn.Linear(6, 4), nn.Linear(4, 4, bias=False))
    if kind == "tied":
        model[5].weight = model[0].weight
    model[2].requires_grad_(kind != "frozen")
    for each in model.parameters():
        nn.init.normal_(each)
    model(torch.randn(8, 4))
    return model


def with_average(model):
    """Returns the list, and the state after `copy_to`."""
    averaged = copy.deepcopy(model)
    shadow = [each.data.add_(1) for each in averaged.parameters() if each.requires_grad]
    return shadow, averaged.state_dict()


def proposed(out, **options):
    with pytest.raises(ExportError, match="several models|has it under") as raised:
        out.export(**options)
    return sorted(set(re.findall(r"""['"]([\w.]*:[\w.]*)['"]""", str(raised.value))))


def write(state, path, form):
    if form == "file":
        return torch.save(state, path / "last.pt")
    return dcp.save(state, checkpoint_id=path / "last", no_dist=True)


@pytest.mark.parametrize("form", ["file", "distributed"])
@pytest.mark.parametrize("is_given", [False, True])
@pytest.mark.parametrize("kind", ["plain", "tied", "frozen"])
def test_an_average_as_a_list_gets_the_names_and_the_buffers(out, kind, is_given, form):
    model = net(kind)
    shadow, wanted = with_average(model)
    write({"model": model.state_dict(prefix="module."),
           "ema": {"decay": 0.9, "num_updates": 3, "shadow_params": shadow}}, out.path, form)
    given = {"model": net(kind)} if is_given else {}
    assert proposed(out, **given) == [":ema.shadow_params", ":model"]
    for entry in ":ema.shadow_params", ":ema":
        found = out.export(weights=entry, **given)
        assert_equal(found.weights, wanted)
        assert not found.extras and [each.partition(":")[2] for each in found.left_out] == ["model"]
    found = out.export(weights=":model", **given)
    assert_equal(found.weights, model.state_dict())
    assert not found.extras and found.left_out[0].endswith(":ema.shadow_params")


def test_an_average_in_its_own_file_gets_the_buffers_from_beside(out):
    model = net()
    shadow, wanted = with_average(model)
    torch.save(model.state_dict(), out.path / "last.pt")
    torch.save({"shadow_params": shadow, "decay": 0.9}, out.path / "ema.pt")
    assert_equal(out.export(weights="ema.pt").weights, wanted)


def test_a_list_whose_shapes_leave_a_doubt_needs_the_model(out):
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(3)))
    model[1].requires_grad_(False)
    shadow, wanted = with_average(model)
    torch.save({"model": model.state_dict(), "ema": shadow}, out.path / "last.pt")
    assert proposed(out) == [":model"]
    for options in {}, {"model": copy.deepcopy(model).requires_grad_()}:
        with pytest.raises(ExportError, match="do not show which parameters"):
            out.export(weights=":ema", **options)
    assert_equal(out.export(weights=":ema", model=model).weights, wanted)


def test_a_frozen_copy_of_a_layer_is_not_tied_to_it(out):
    model = nn.Sequential(nn.Linear(2, 2))
    model.append(copy.deepcopy(model[0]).requires_grad_(False))
    shadow, wanted = with_average(model)
    torch.save({"model": model.state_dict(), "ema": shadow}, out.path / "last.pt")
    assert_equal(out.export(weights=":ema", model=model).weights, wanted)


def test_a_list_of_parameters_as_the_model_keeps_its_names(out):
    model = nn.ParameterList([torch.randn(2, 2), torch.randn(2, 2)])
    torch.save(model.state_dict(), out.path / "last.pt")
    assert_equal(out.export(model=model).weights, model.state_dict())


@pytest.mark.parametrize("is_given", [False, True])
def test_each_proposed_entry_loads(out, is_given):
    model, given = net(), {"model": net()} if is_given else {}
    swa = torch.optim.swa_utils.AveragedModel(net())
    named = {name: each + 1 for name, each in model.named_parameters()}
    torch.save({"model": model.state_dict(), "swa": swa.state_dict(), "ema": named},
               out.path / "last.pt")
    wanted = {":ema": {**model.state_dict(), **named}, ":model": model.state_dict(),
              ":swa.module": swa.module.state_dict()}
    assert proposed(out, **given) == list(wanted)
    for entry, state in wanted.items():
        assert_equal(out.export(weights=entry, **given).weights, state)


@pytest.mark.parametrize("save", [torch.save, safetensors.torch.save_file])
def test_the_network_inside_a_wrapper_is_proposed(out, save):
    model = net()
    state = {**model.state_dict(prefix="net."), "mean": torch.ones(4),
             "critic.weight": torch.eye(2)}
    save(state, out.path / ("last.pt" if save is torch.save else "last.safetensors"))
    assert proposed(out, model=net()) == [":net"]
    found = out.export(model=net(), weights=":net")
    assert_equal(found.weights, model.state_dict())
    assert found.extras == {"mean": [1] * 4} and found.left_out[0].endswith(":critic")


def test_only_an_entry_that_fits_the_given_model_is_proposed(out):
    torch.save({"g": net().state_dict(), "d": nn.Linear(2, 2).state_dict()}, out.path / "last.pt")
    assert proposed(out) == [":d", ":g"] and proposed(out, model=net()) == [":g"]
    assert proposed(out, model=nn.Linear(3, 3)) == []
    assert proposed(out, model=net(), weights="last.pt") == ["last.pt:g"]


def test_the_modules_of_one_entry_are_one_model(out):
    model = nn.ModuleDict({"a": nn.Linear(2, 2), "b": nn.Linear(2, 3)})
    torch.save({"parts": {key: each.state_dict() for key, each in model.items()}},
               out.path / "last.pt")
    for given in {}, {"model": model}:
        assert_equal(out.export(weights=":parts", **given).weights, model.state_dict())


@pytest.mark.parametrize("form", ["file", "distributed"])
def test_the_numbers_of_the_model_are_exported_and_samples_are_not(out, form):
    model = net()
    write({"model": model.state_dict(), "step": 3, "best_loss": 0.5, "threshold": 0.25,
           "norm": {"mean": numpy.arange(2.0), "std": [1.0, 2.0]}, "seen": 99,
           "pca": {"gains": torch.ones(6)}, "last_batch": torch.ones(2, 4),
           "ids": torch.arange(3), "args": {"lr": 0.1, "dropout": 0.1}}, out.path, form)
    found = out.export()
    assert_equal(found.weights, model.state_dict())
    assert found.extras == {"threshold": 0.25, "norm.mean": [0, 1], "norm.std": [1, 2],
                            "pca.gains": [1] * 6}
    assert [each.partition(":")[2] for each in found.left_out] == ["last_batch"]


def test_a_normalizer_in_a_file_is_exported_and_other_files_only_by_name(out):
    model = net()
    torch.save(model.state_dict(), out.path / "last.pt")
    safetensors.torch.save_file({"mean": torch.ones(2)}, out.path / "norm.safetensors")
    torch.save({"std": torch.ones(2)}, out.path / "input_stats.pt")
    (out.path / "normalizer.json").write_text('{"max": [3, 4], "token": "secret"}')
    (out.path / "train_stats.json").write_text('{"loss": 1.5}')
    (out.path / "vocab").mkdir()
    for name in "vocab/words.txt", "plot.png", "notes.txt":
        (out.path / name).write_text(name)
    found = out.export()
    assert_equal(found.weights, model.state_dict())
    assert found.extras == {"norm.mean": [1, 1], "input_stats.std": [1, 1],
                            "normalizer.max": [3, 4]}
    assert found.files == ["extras/values.safetensors", "model.safetensors"]
    assert found.left_out == ["notes.txt", "plot.png", "train_stats.json"]
    assert out.export(model=net(), opened=["input_stats.pt"]).extras == found.extras

    found = out.export(files=["vocab/", "./plot.png"])
    assert (found.folder / "extras/vocab/words.txt").read_text() == "vocab/words.txt"
    assert len(found.files) == 4 and found.left_out == ["notes.txt", "train_stats.json"]
    for name in "none", "../out/notes.txt", str(out.path / "notes.txt"), "voc", ".":
        with pytest.raises(ExportError, match="has no such file"):
            out.export(files=[name])


def ways_out(out, **options):
    """The exports that the refusal proposes: with the doubtful numbers, and without."""
    with pytest.raises(ExportError, match="may belong to the model") as raised:
        out.export(**options)
    assert options or out.first_save() == str(raised.value)
    return (out.export(**options, **json.loads(text))
            for text in re.findall(r"\{.*?\}", str(raised.value)))


@pytest.mark.parametrize("form", ["file", "distributed"])
def test_floats_with_unknown_names_are_exported_or_end_the_export(out, form):
    state = {"model": net().state_dict(), "log_alpha": 0.5, "gain": 2.0,
             "prep": {"lo": numpy.ones((1, 2, 1)), "hi": [2.0, 3.0]}}
    clear = {"log_alpha": 0.5, "gain": 2, "prep.lo": [[[1], [1]]], "prep.hi": [2, 3]}
    write(state, out.path, form)
    assert out.export().extras == clear
    write({**state, "zca": numpy.eye(2), "input_offset": [0.5, 1.5]}, out.path, form)
    ways = ways_out(out)
    assert next(ways).extras == {**clear, "zca": [[1, 0], [0, 1]], "input_offset": [0.5, 1.5]}
    without = next(ways)
    assert without.extras == clear
    assert sorted(each.partition(":")[2] for each in without.left_out) == ["input_offset", "zca"]
    with pytest.raises(ExportError, match="has no such numbers"):
        out.export(files=[":zc"])


def test_samples_in_the_save_do_not_pass_as_statistics(out):
    for name in "last.pt", "other.pt":
        torch.save({"model": net().state_dict(), "last_batch_gpu": {"wage": 3.5},
                    "ReplayBuffer": [0.5], "wages": numpy.full(99, 2.0),
                    "latents_mu": numpy.ones((1, 9)), "x_mean": torch.ones(4)}, out.path / name)
    out.steps = {"other.pt": 4}
    clear = {"x_mean": [1] * 4}
    assert [each.extras for each in ways_out(out)] == [
        {**clear, "last_batch_gpu.wage": 3.5, "latents_mu": [[1] * 9], "ReplayBuffer": [0.5],
         "wages": [2] * 99},
        clear]


@pytest.mark.parametrize(("name", "shape"), [
    ("mu", (6, 4)), ("mu", (99,)), ("pca", (99, 2)), ("components", (2, 2)), ("norm.max", (50,))])
def test_the_name_of_a_statistic_lets_no_table_pass(out, name, shape):
    torch.save({"model": net().state_dict(), "std": torch.ones(6), name: torch.ones(shape)},
               out.path / "last.pt")
    clear = {"std": [1] * 6}
    assert [each.extras for each in ways_out(out)] == [
        {**clear, name: torch.ones(shape).tolist()}, clear]


@pytest.mark.parametrize(("table", "count"), [
    ([{"age": 54.5, "vec": torch.ones(4)} for _ in range(5)], 10),
    ({f"n{at}": 0.5 for at in range(99)}, 99),
    ({f"n{at}": torch.ones(4) for at in range(99)}, 99)])
def test_a_table_with_an_entry_for_each_row_ends_the_export(out, table, count):
    torch.save({"model": net().state_dict(), "people": table}, out.path / "last.pt")
    with_it, without = ways_out(out)
    assert (len(with_it.extras), without.extras) == (count, {})
    assert without.left_out == ["last.pt:people"]


def test_the_settings_of_a_pickled_modules_layers_are_no_table(out):
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(20)))
    for layer in model:
        layer.scale = 0.5
    torch.save({"model": model}, out.path / "last.pt")
    assert_equal(out.export().weights, model.state_dict())


@pytest.mark.parametrize("way", ["chosen", "wrapped", "loaded"])
def test_a_matrix_beside_the_model_is_no_other_model(out, way):
    model, numbers = net(), {"zca": torch.eye(2), "gain": torch.ones(2)}
    torch.save({**({"net": model.state_dict()} if way != "wrapped" else
                   model.state_dict(prefix="net.")), **numbers}, out.path / "last.pt")
    options = {"opened": ["last.pt"]} if way == "loaded" else {"weights": ":net"}
    assert [each.extras for each in ways_out(out, model=model, **options)] == [
        {"zca": [[1, 0], [0, 1]], "gain": [1, 1]}, {"gain": [1, 1]}]


def write_file(path, value):
    {".pt": lambda: torch.save(value, path), ".npy": lambda: numpy.save(path, value),
     ".npz": lambda: numpy.savez_compressed(path, **value),
     ".json": lambda: path.write_text(json.dumps(value)),
     ".pkl": lambda: path.write_bytes(pickle.dumps(value))}.get(
        path.suffix, lambda: path.write_text(value))()


@pytest.mark.parametrize(("name", "value", "wanted"), [
    ("prep.pt", {"mean": torch.ones(2)}, {"prep.mean": [1, 1]}),
    ("mean.pt", torch.ones(2), {"mean": [1, 1]}),
    ("x_mean.npy", numpy.ones((1, 6)), {"x_mean": [[1] * 6]}),
    ("prep.npz", {"std": numpy.ones(2), "names": numpy.array(["a"])}, {"prep.std": [1, 1]}),
    ("prep.pkl", types.SimpleNamespace(scale_=numpy.ones(2), n=3), {"prep.scale_": [1, 1]}),
    ("meta.json", {"mean": [0.5, 1.5], "lr": 0.1}, {"meta.mean": [0.5, 1.5]}),
    ("calibration.json", {"temperature": 1.5, "val_loss": 0.9}, {"calibration.temperature": 1.5}),
    ("full.pt", {"model": {"weight": torch.eye(2)}, "std": torch.ones(4)}, {"full.std": [1] * 4}),
    ("params.npz", {"mean": numpy.ones(2)}, {"params.mean": [1, 1]}),
    ("summary.json", {"std": [0.5, 1.5]}, {"summary.std": [0.5, 1.5]}),
    ("meta.json", {"best_threshold": 0.25, "f1": 0.5}, {"meta.best_threshold": 0.25}),
    ("prep.json", {"time_mean": 0.5, "x_mean": 1.5, "reward_mean": 0.5, "seed": 1},
     {"prep.time_mean": 0.5, "prep.x_mean": 1.5, "prep.reward_mean": 0.5}),
    ("score_threshold.npy", numpy.array(0.5), {"score_threshold": 0.5}),
    ("acc_mean.pt", torch.ones(3), {"acc_mean": [1] * 3}),
    ("score_scaler.pkl", {"mean_": numpy.ones(2)}, {"score_scaler.mean_": [1, 1]}),
    ("platt.json", {"temp": 1.5, "val_loss": 0.5, "f1": 0.5, "epoch": 3}, {"platt.temp": 1.5}),
    ("full.pt", {"model": {"weight": torch.eye(2)}, "T": torch.tensor([1.5]), "best_acc": 0.5},
     {"full.T": [1.5]}),
    ("fit.json", {"dice_threshold": 0.25, "f1": {"threshold": 0.5}},
     {"fit.dice_threshold": 0.25, "fit.f1.threshold": 0.5}),
    ("fit.json", {"top1_scale": 1.5, "dice_thresholds": [0.5] * 6, "f1_thresholds": [0.5] * 6},
     {"fit.top1_scale": 1.5, "fit.dice_thresholds": [0.5] * 6, "fit.f1_thresholds": [0.5] * 6}),
    ("ece_fit.json", {"T": 1.5}, None), ("fit.json", [{"round": 1, "temperature": 1.5}], None),
    ("fit.json", {"temperature": 1.5, "ece_before": 0.5}, {"fit.temperature": 1.5}),
    ("platt.json", {"input_offset": 1.5, "val_loss": 0.5, "epoch": 3}, None),
    ("platt.json", {"alpha": 0.5, "beta": 0.5}, None),
    ("platt.json", {"a": 0.5, "b": 0.5, "n": 1000, "classes": 10, "seed": 1}, None),
    ("platt.json", {"a": 0.5, "val_loss": 0.5}, None),
    ("prep.json", {"lo": [0.5, 1.5], "seed": 1}, None),
    ("fit.json", {"loss": [0.5, 0.25], "lo": [0.5, 1.5]}, None),
    ("params.json", {"lo": [0.5, 1.5]}, None), ("fit_report.json", {"gain": [1.5] * 6}, None),
    ("fit.json", [{"temperature": 1.5, "n_iter": 12}] * 2, None),
    ("fit.json", {"loss": [0.5] * 6, "gain": [1.5] * 6}, None),      # as wide as a layer
    ("fit.json", {"val_loss": 0.5, "epoch": 3, "knots": [0.5] * 50}, None),
    ("fit.json", {"val_loss": 0.5, "epoch": 3, "heads": [{"a": 1.5, "loss": 0.5}] * 2}, None),
    ("fit.json", {"val_loss": 0.5, "epoch": 3, "heads": [{"mean": 1.5}] * 2}, None),
    ("salaries.json", {"alice": 5.5}, None), ("salaries_norm.json", {"alice": 0.5}, None),
    ("patients.json", [{"max": 54.0}] * 3, None), ("X_train_pca.npy", numpy.ones((6, 4)), None),
    ("images_norm.npy", numpy.ones(6), None), ("test_pred_mean.npy", numpy.ones(6), None),
    ("latents_mu.pt", torch.ones(6, 4), None), ("users.npz", {"max": numpy.ones(50)}, None),
    ("weather.npz", {"temperature": numpy.ones(6)}, None),
    ("prep.pt", {"zca": torch.eye(2), "step": 3}, None),
    ("zca.pt", torch.eye(2), None), ("zca.npy", numpy.eye(2), None),
    ("prep.npz", {"lo": numpy.ones(2)}, None), ("prep.json", {"lo": [0.5, 1.5]}, None),
    ("prep.npy", numpy.array([{"lo": 0.5}]), None), ("prep.joblib", "unread", None),
    ("mean.csv", "0.5,1.5", None),
    ("wages.json", {f"n{at}": {"mean": 0.5} for at in range(99)}, None)])
def test_a_file_with_floats_is_exported_or_ends_the_export(out, name, value, wanted):
    torch.save(net().state_dict(), out.path / "last.pt")
    write_file(out.path / name, value)
    out.steps = {name: 0}
    if wanted:
        found = out.export()
        assert (found.extras, found.left_out) == (wanted, [])
        return
    ways = ways_out(out)
    assert next(ways).files == [f"extras/{name}", "model.safetensors"]
    without = next(ways)
    assert (without.files, without.left_out) == (["model.safetensors"], [name])


@pytest.mark.parametrize("name, value, wanted", [
    ("metrics.json", {"val_acc": 0.5, "temperature": 1.5, "mean": [0.5]},
     {"metrics.temperature": 1.5}),
    ("results.json", {"best_threshold": 0.25, "kl": [0.5]}, {"results.best_threshold": 0.25}),
    ("scores.json", {"alice": {"mean": 3.5, "temperature": 36.5}}, {})])
def test_a_file_of_results_gives_its_calibration_and_counts_as_left_out(out, name, value, wanted):
    torch.save(net().state_dict(), out.path / "last.pt")
    write_file(out.path / name, value)
    out.steps = {name: 0}
    found = out.export()
    assert (found.extras, found.left_out) == (wanted, [name])


def save_beside_weights(out, numbers, place):
    """Returns the prefix of the numbers' names."""
    state = {"model": net().state_dict()}
    if place in ("file", "distributed"):
        write({**state, **numbers}, out.path, place)
        return ""
    write(state, out.path, "file")
    write_file(out.path / place, numbers)
    out.steps = {place: 0}
    return place.partition(".")[0] + "."


PLACES = ["file", "distributed", "prep.json", "norm.pt", "summary.pkl"]
PLAIN_PLACES = ["file", "distributed", "prep.json", "meta.pkl"]     # their names say nothing


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("others", [{}, {"gyro_mean": [2.5] * 3}])
def test_a_statistic_is_exported_whichever_measure_its_name_has(out, place, others):
    numbers = {"acc_threshold": 0.25, "score_thresholds": [0.5] * 6, "loss_temperature": 1.5,
               "acc_mean": [0.5] * 3, "reward_std": 2.5, "loss.logit_scale": 4.5,
               "mean_acc": [0.5] * 3,
               "imu.acc_x.std": 1.5, "imu.acc_y.std": 2.5, **others}
    prefix = save_beside_weights(out, {**numbers, "val_loss": 0.5, "epoch": 3}, place)
    assert out.export().extras == {prefix + name: each for name, each in numbers.items()}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("numbers", [
    {"log": [{"epoch": 1, "acc_std": 0.5}] * 2}, {"min_loss": 0.5, "mean_losses": [0.5] * 6},
    {"lr_schedulers": [{"threshold": 0.0001, "cooldown": 0}]}])       # as Lightning saves it
def test_the_logs_of_measures_are_not_exported_and_raise_no_doubt(out, place, numbers):
    prefix = save_beside_weights(out, {**numbers, "x_mean": 1.5}, place)
    assert out.export().extras == {prefix + "x_mean": 1.5}


@pytest.mark.parametrize("place", PLAIN_PLACES)
@pytest.mark.parametrize("numbers", [
    {"loss_mean": [0.5] * 50}, {"metrics": {"thresholds": [0.5] * 50}}, {"val_acc_mean": [0.5] * 7},
    {"log": {"score_mean": [0.5] * 50}}, {"val_acc_mean": [0.5] * 3}, {"logs": {"loss_max": 0.5}},
    {"history": {"loss_mean": [0.5] * 6}},      # as many epochs as a layer is wide
    {"train": {"loss_mean": 0.5}},
    {"loss_mean": {str(epoch): 0.5 for epoch in range(3)}}])
def test_the_statistics_of_a_log_are_named_as_left_out(out, place, numbers):
    prefix = save_beside_weights(out, {**numbers, "x_mean": 1.5}, place)
    found = out.export()
    assert found.extras == {prefix + "x_mean": 1.5}
    assert [each.rpartition(":")[2] for each in found.left_out] == (
        [place] if prefix else list(numbers))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("numbers", [
    {"anomaly_score_max": [0.5] * 6}, {"norm": {"acc_mean": [0.5] * 6}},      # as wide as a layer
    {"loss_mean": [0.5] * 6}, {"val_loss_std": [0.5] * 6}, {"fold_0": {"acc_mean": [0.5] * 6}},
    {"train": {"alice_score_mean": 0.5}}, {"replay_state": {"score_max": [0.5] * 3}},
    {"train_acc_mean": [0.5] * 3}, {"data": {"acc_mean": [0.5] * 3}},
    {"last_batch": {"credit_score_max": 700.5}}, {"acc_mean": [[0.5] * 3, [1.5] * 3]},
    {"acc_mean": [0.5] * 7}, {"prep_seed0": {"acc_std": [0.5] * 7}}, {"mean_acc": [0.5] * 7},
    {"norm": {"loss_mean": [0.5] * 7}}, {"config": {"acc_mean": [0.5] * 7}}])
def test_a_statistic_of_a_measure_that_may_be_samples_ends_the_export(out, place, numbers):
    prefix = save_beside_weights(out, numbers, place)
    with pytest.raises(ExportError, match="may belong to the model"):
        out.export()
    found = out.export(files=[])
    assert found.extras == {}
    assert {each.rpartition(":")[2].partition(".")[0] for each in found.left_out} == (
        {prefix[:-1]} if prefix else set(numbers))


@pytest.mark.parametrize("place", PLAIN_PLACES)
@pytest.mark.parametrize("start", ["fold_0.", "fold0_", "results.", "by_sensor.", "log_"])
def test_half_of_a_normalizer_is_not_taken_for_a_log(out, place, start):
    numbers = {f"{start}acc_mean": [0.5] * 7, f"{start}gyro_mean": [1.5] * 3}
    prefix = save_beside_weights(out, numbers, place)
    with pytest.raises(ExportError, match="may belong to the model"):
        out.export()
    if not prefix:
        assert out.export(files=[f":{start}acc_mean"]).extras == numbers


@pytest.mark.parametrize("place", PLAIN_PLACES)
@pytest.mark.parametrize("curve", ["fold_0.loss_mean", "fold_0.val_acc_mean", "history.acc_mean"])
def test_a_curve_beside_the_normalizer_of_a_fold_raises_no_doubt(out, place, curve):
    prefix = save_beside_weights(out, {curve: [0.5] * 7, "fold_0.gyro_mean": [1.5] * 3}, place)
    assert out.export().extras == {f"{prefix}fold_0.gyro_mean": [1.5] * 3}


def test_a_file_with_a_scale_for_each_class_ends_the_export(out):
    save_beside_weights(out, {"top1_scale": [0.5] * 6}, "prep.json")
    with pytest.raises(ExportError, match="prep.json"):
        out.export()


def test_the_script_gets_each_statistic_that_it_names(out):
    save_beside_weights(out, {"acc_mean": torch.ones(1, 7, 1), "gyro_mean": torch.ones(1, 3, 1),
                              "metrics": {"thresholds": [0.5] * 50}}, "file")
    with pytest.raises(ExportError, match=re.escape('{"files": [":acc_mean"]}')):
        out.export()
    found = out.export(files=[":acc_mean", ":metrics"])
    assert set(found.extras) == {"acc_mean", "gyro_mean", "metrics.thresholds"}
    assert found.left_out == []


@pytest.mark.parametrize("name, stops", [
    ("score_threshold.txt", True), ("acc_mean.csv", True), ("acc_vs_threshold.csv", False),
    ("max_acc.txt", False), ("val_loss_min.txt", False), ("mean_reward.csv", False)])
def test_unread_text_ends_the_export_if_it_is_named_like_a_statistic(out, name, stops):
    torch.save(net().state_dict(), out.path / "last.pt")
    (out.path / name).write_text("0.5")
    out.steps = {name: 0}
    with pytest.raises(ExportError, match=name) if stops else contextlib.nullcontext():
        assert out.export().left_out == [name]


@pytest.mark.parametrize("place", PLAIN_PLACES)
@pytest.mark.parametrize("row", [{"mean": 3.5}, {"score": {"max": 0.5}}, {"wage": 3.5}, 60.5])
def test_a_table_of_people_ends_the_export_and_its_names_stay_unsaid(out, place, row):
    people = {name: copy.deepcopy(row) for name in ("alice", "bob", "carol")}
    save_beside_weights(out, {"people": people}, place)
    with pytest.raises(ExportError, match="may belong to the model") as stop:
        out.export()
    found = out.export(files=[])
    assert found.extras == {} and found.left_out
    assert "alice" not in f"{stop.value} {found.left_out}"


def test_a_person_stays_unnamed_if_the_other_rows_are_logs(out):
    users = {"alice": {"loss_mean": [0.5] * 6}, "bob": {"loss_mean": [0.5] * 50}}
    save_beside_weights(out, {"users": users}, "file")
    with pytest.raises(ExportError, match=re.escape('{"files": [":users"]}')):
        out.export()
    assert [each.rpartition(":")[2] for each in out.export(files=[]).left_out] == ["users"]


@pytest.mark.parametrize("key", ["f1_mean", "dice_mean"])
def test_a_file_with_a_measure_for_each_person_ends_the_export(out, key):
    save_beside_weights(out, {"alice": {key: 0.5}, "bob": {key: 0.25}}, "users.json")
    with pytest.raises(ExportError, match="users.json"):
        out.export()
    found = out.export(files=[])
    assert (found.extras, found.left_out) == ({}, ["users.json"])


@pytest.mark.parametrize("numbers", [
    {"config.train.lr_min": 0.5, "config.data.score_threshold": 0.5},
    {"hps.gamma": 0.5, "hps.tau": 0.5, "hps.alpha": 0.5}, {"platt.a": 0.5, "platt.b": 0.5},
    {"thresholds.cat": 0.5, "thresholds.dog": 0.5, "thresholds.fox": 0.5},
    {"model_kwargs.mlp_ratio": 0.5, "model_kwargs.drop": 0.5, "model_kwargs.eps": 0.5},
    {"alpha": 0.5, "beta": 0.5, "gamma": 0.5}])
def test_settings_and_calibrations_are_no_table(out, numbers):
    save_beside_weights(out, numbers, "file")
    assert out.export().extras == numbers


@pytest.mark.parametrize("entry", ["thresholds_by_class", "log_prior", "reward_weights"])
def test_unknown_numbers_are_never_taken_for_a_log(out, entry):
    save_beside_weights(out, {entry: {"cat": 0.5, "dog": 0.5, "log_fox": 0.5}}, "file")
    with pytest.raises(ExportError, match=re.escape(f'{{"files": [":{entry}"]}}')):
        out.export()


@pytest.mark.parametrize("place", PLAIN_PLACES)
def test_scores_of_people_are_no_statistics_of_features(out, place):
    save_beside_weights(out, {"stats": {"alice": {"score_mean": 3.5}, "bob": {"score_mean": 2.5}}},
                        place)
    with pytest.raises(ExportError, match="may belong to the model"):
        out.export()


@pytest.mark.parametrize("place", PLAIN_PLACES)
@pytest.mark.parametrize("entry, cells", [
    ("config", ["score_threshold", "rpn.score_threshold"]),
    ("config", ["norm.wrist.acc.mean", "norm.ankle.acc.mean"]),
    ("detector", ["loss_mean", "pump.loss_mean"]), ("detector", ["pump.loss.std", "fan.loss.std"]),
    ("detector", [f"loss_{at}_mean" for at in range(17)]),
    ("scores", ["alice_acc.mean", "bob_acc.mean"]),
    ("columns", ["heat_loss.mean", "credit_score.mean"])])
def test_a_table_of_measures_is_neither_lost_nor_exported_unasked(out, place, entry, cells):
    numbers = {f"{entry}.{cell}": 0.5 for cell in cells}
    prefix = save_beside_weights(out, numbers, place)
    with pytest.raises(ExportError, match="may belong to the model"):
        out.export()
    assert out.export(files=[]).extras == {}
    if not prefix:
        assert out.export(files=[f":{entry}"]).extras == numbers


def test_a_table_of_scores_ends_the_export_though_most_names_are_terms(out):
    scores = {name: {"mean": 3.5} for name in ("mae", "max", "bob")}
    save_beside_weights(out, {"scores": scores}, "file")
    with pytest.raises(ExportError, match=re.escape('{"files": [":scores"]}')):
        out.export()


def test_a_table_is_exported_if_the_script_names_it(out):
    save_beside_weights(out, {"imu": {"wrist": {"acc_mean": 3.5}, "ankle": {"acc_mean": 2.5}}},
                        "file")
    assert out.export(files=[":imu"]).extras == {"imu.wrist.acc_mean": 3.5,
                                                 "imu.ankle.acc_mean": 2.5}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("entry, rows", [
    ("norm", ["age", "income"]), ("stats", ["input", "target"]), ("stats", ["train", "val"]),
    ("dataset_stats", ["action", "state"]), ("scalers", ["age", "income"]),
    ("stats", ["loss", "reward"]), ("prep", ["age_scaler", "income_scaler"])])
def test_rows_that_name_features_or_measures_raise_no_doubt(out, place, entry, rows):
    prefix = save_beside_weights(out, {entry: {row: {"mean": 1.5} for row in rows}}, place)
    assert out.export().extras == {f"{prefix}{entry}.{row}.mean": 1.5 for row in rows}


def test_a_report_may_repeat_the_save_but_another_file_may_not(out):
    torch.save({"model": net().state_dict(), "metrics": {"threshold": 0.5}, "prep": {"mean": 1.5}},
               out.path / "last.pt")
    write_file(out.path / "metrics.json", {"threshold": 0.25})
    found = out.export()
    assert found.extras == {"metrics.threshold": 0.5, "prep.mean": 1.5}
    assert found.left_out == ["metrics.json"]
    write_file(out.path / "prep.json", {"mean": 2.5})
    with pytest.raises(ExportError, match="prep.json"):
        out.export()


def test_an_ordinary_checkpoint_beside_the_weights_adds_nothing(out):
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
    torch.save(model.state_dict(), out.path / "last.pt")
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": 3,
                "best_acc1": torch.tensor(71.5), "loss": 0.5, "arch": "resnet18",
                "args": argparse.Namespace(lr=0.1, label_smoothing=0.1, mixup=0.2),
                "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 9).state_dict(),
                "scaler": torch.amp.GradScaler("cpu").state_dict()}, out.path / "checkpoint.pt")
    out.steps = {"checkpoint.pt": 4}
    found = out.export(weights="last.pt")
    assert (found.extras, found.left_out) == ({}, ["checkpoint.pt"])


def test_the_state_and_the_records_of_a_training_raise_no_doubt(out):
    model = net()
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
    rest = {"adam": optimizer.state_dict(), "global_step": 9, "best_f1": 0.5, "losses": [0.5, 0.4],
            "generators": [torch.get_rng_state(), numpy.random.get_state(), random.getstate()],
            "plan": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 9).state_dict(),
            "fixed_noise": torch.ones(2, 4), "fixed (z)": torch.ones(4),
            "replay_buffer": {"rewards": numpy.ones(9)}}
    torch.save({"model": model.state_dict(), **rest}, out.path / "last.pt")
    others = {"resume.pt": rest, "old.pt": net().state_dict(), "args.json": {"betas": [0.9, 0.99]},
              "curves.json": {"loss": [0.5, 0.4], "f1": [0.1, 0.2]}, "classes.json": {"cat": 0},
              "predictions.npy": numpy.eye(2), "x_train.npy": numpy.eye(2), "notes.txt": "0.5",
              "history.pkl": {"f1": [0.1, 0.2]}, "order.npy": numpy.arange(9),
              "tokenizer.json": {"model": {"vocab": [["a", -1.5]]}}, "params.json": {"wd": [0.1]},
              "curves.pkl": {"loss": [0.5] * 9, "top": [0.1] * 9},
              "confusion_matrix.npy": numpy.eye(2),
              "all_results.json": {"eval_reward_std": 0.5, "total_flos": 1e9, "kl": [0.5] * 6},
              "a.json": [{"it": 1, "loss": 0.5, "gap": 0.5}] * 3,
              "c.json": [{"train/epoch": 1, "loss": 0.5, "gap": 0.5}] * 3,
              "b.json": {"loss": [0.5] * 6, "dice": [0.5] * 6, "top1": [0.5] * 6},
              "run.json": [{"epoch": 1, "gap": 0.5, "gap_std": 0.1}], "final.json": {"f1": 0.5}}
    for name, value in others.items():
        write_file(out.path / name, value)
    out.steps = dict.fromkeys(others, 4)
    found = out.export()
    assert not any(name.startswith(("fixed", "replay", "args", "curves")) for name in found.extras)
    assert all(numpy.ndim(each) == 0 for each in found.extras.values()), found.extras
    assert set(found.left_out) >= others.keys() - {"resume.pt"} and out.first_save() == ""


@pytest.mark.parametrize("form", ["torch", "distributed", "safetensors", "npz"])
def test_the_tensors_of_a_save_are_found_and_damage_raises_nothing(tmp_path, form, seed):
    state = {"a": torch.rand(20_000), "b": torch.rand(9), "c": torch.rand(20_000)}
    {"torch": lambda: torch.save(state, tmp_path / "save"),
     "distributed": lambda: dcp.save(state, checkpoint_id=tmp_path, no_dist=True),
     "safetensors": lambda: safetensors.torch.save_file(state, tmp_path / "save", {"n": "1"}),
     "npz": lambda: numpy.savez(tmp_path / "save", **state)}[form]()
    whole = max((path.read_bytes() for path in tmp_path.iterdir()), key=len)

    def pieces(data):
        found = layout.tensors(len(data), lambda at, size: data[at:at + size], 1 << 16)
        edges = [0, *(edge for at, size in found for edge in (at, at + size)), len(data)]
        assert edges == sorted(edges)
        return [data[at:at + size] for at, size in found]

    header_bytes = 128 * (form == "npz")
    assert sorted(piece[header_bytes:] for piece in pieces(whole)) == sorted(
        state[name].numpy().tobytes() for name in "ac")
    dice = random.Random(seed)
    for _ in range(20_000 if harness.FULL else 300):
        damaged = bytearray(whole)
        for _ in range(dice.randint(1, 4)):
            damaged[dice.randrange(-1500, 1000)] = dice.choice([0, 255, dice.randrange(256)])
        pieces(bytes(damaged))


def test_another_state_of_a_model_without_layers_raises_no_doubt(out):
    for name in "last.pt", "other.pt":
        torch.save({"a": {"w": torch.rand(2, 2)}, "b": {"w": torch.rand(2, 2)}}, out.path / name)
    assert out.export(weights="last.pt:a").left_out == ["last.pt:b", "other.pt"]


@pytest.mark.parametrize("name", ["mean.npy", "mean.npz", "mean.pkl"])
def test_a_damaged_file_of_numbers_is_a_doubt_or_gives_a_valid_file(out, name, seed):
    dice, path, refusals = numpy.random.default_rng(seed), out.path / name, 0
    torch.save({"weight": torch.ones(2, 2)}, out.path / "last.pt")
    write_file(path, numpy.ones(4) if name == "mean.npy" else {"std": numpy.ones(4)})
    whole = path.read_bytes()
    for _ in range(3000 if harness.FULL else 40):
        at = dice.integers(len(whole))
        path.write_bytes(whole[:at] + dice.bytes(1) + whole[at + 1:])
        try:
            out.export()
        except ExportError:
            refusals += 1
    assert refusals


def test_a_model_that_export_has_loaded_gets_the_normalizer_of_its_save(out):
    model = net()
    torch.save({"model": model.state_dict(), "mean": torch.ones(2)}, out.path / "last.pt")
    assert out.export(model=model, opened=["last.pt"]).extras == {"mean": [1, 1]}


def test_a_later_pickle_than_the_safetensors_needs_a_choice(out):
    early, late = net().state_dict(), net().state_dict()
    safetensors.torch.save_file(early, out.path / "warmup.safetensors")
    torch.save(late, out.path / "last.pt")
    out.steps = {"warmup.safetensors": 5}
    with pytest.raises(ExportError, match="may be warmup.safetensors or last.pt") as raised:
        out.export()
    for text, wanted in zip(re.findall(r"\{.*?\}", str(raised.value)), (early, late), strict=True):
        assert_equal(out.export(**json.loads(text)).weights, wanted)
    assert out.first_save() == str(raised.value)


@pytest.mark.parametrize("member", ["data.pkl", "data/0", "data/1"])
def test_a_wrong_crc_is_refused_and_seen_in_the_first_save(out, member):
    path = out.path / "last.pt"
    torch.save({"model": {"weight": torch.rand(4, 4)[:2]}, "note": "a note",
                "optimizer": {"state": torch.rand(9)}}, path)
    assert out.export().weights and out.first_save() == ""
    old = b"a note" if member == "data.pkl" else zipfile.ZipFile(path).read(f"last/{member}")[:6]
    path.write_bytes(path.read_bytes().replace(old, b"others"))
    with pytest.raises(ExportError, match=f"{member} in its archive has a wrong CRC") as raised:
        out.export()
    assert out.first_save() == str(raised.value)


def test_a_save_without_crcs_is_exported(out):
    state = net().state_dict()
    torch.serialization.set_crc32_options(False)
    try:
        torch.save(state, out.path / "last.pt")
    finally:
        torch.serialization.set_crc32_options(True)
    assert_equal(out.export().weights, state)


WRITERS = {
    "compressed": lambda path: dcp.FileSystemWriter(path, _extensions=[ZStandard()]),
    "safetensors": lambda path: dcp.FileSystemWriter(
        path, serialization_format=SerializationFormat.SAFETENSORS),
    "file per tensor": lambda path: dcp.FileSystemWriter(path, single_file_per_rank=False),
    "hugging face": dcp.HuggingFaceStorageWriter,
    "hugging face by rank": lambda path: dcp.HuggingFaceStorageWriter(path, save_distributed=True),
    "hugging face joined": lambda path: dcp.HuggingFaceStorageWriter(
        path, save_distributed=True, enable_consolidation=True)}


def written(out, writer):
    model = net()
    if writer == "hugging face joined":     # PyTorch cannot join integers
        model[1] = nn.LayerNorm(4)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    if writer.startswith("hugging face"):       # with more than tensors, it writes a broken file
        del state["optimizer"]["param_groups"]
    dcp.save(state, storage_writer=WRITERS[writer](str(out.path / "step-3")), no_dist=True)
    return model.state_dict()


@pytest.mark.parametrize("writer", WRITERS)
def test_each_writer_of_a_distributed_checkpoint(out, writer):
    state = written(out, writer)
    found = out.export()
    assert_equal(found.weights, state)
    assert not found.left_out and not found.extras and out.first_save() == ""


@pytest.mark.parametrize("writer", [each for each in WRITERS if each != "file per tensor"])
def test_a_damaged_distributed_checkpoint_is_refused_or_gives_a_valid_file(out, writer, seed):
    dice, refusals = numpy.random.default_rng(seed), 0
    numbers = {} if writer.startswith("hugging face") else {"std": [1.0, 2.0]}
    dcp.save({"weight": torch.ones(2, 3), **numbers}, no_dist=True,
             storage_writer=WRITERS[writer](str(out.path / "step-3")))
    paths = sorted(filter(os.path.isfile, out.path.rglob("*")))
    for _ in range(3000 if harness.FULL else 40):
        path = paths[dice.integers(len(paths))]
        whole, at = path.read_bytes(), dice.integers(path.stat().st_size)
        path.write_bytes(whole[:at] + dice.bytes(1) + whole[at + 1:])
        try:
            out.export()
        except ExportError:
            refusals += 1
        path.write_bytes(whole)
    assert refusals


@pytest.mark.parametrize("shard", ["../other.safetensors", "absent", "short", 3])
def test_a_damaged_index_is_refused(out, shard):
    (out.path / "short").write_bytes(safetensors.torch.save({"w": torch.ones(1)})[:-1])
    (out.path / "m.safetensors.index.json").write_text(json.dumps({"weight_map": {"w": shard}}))
    with pytest.raises(ExportError, match="cannot read m.safetensors.index.json") as raised:
        out.export()
    assert out.first_save() == str(raised.value)


def test_a_save_that_lists_no_parts_needs_all_ranks_or_the_record_or_the_model(out):
    model = net()
    rank = Rank().train(model, lambda: model(torch.randn(8, 4)).sum()).saves()
    state = model.state_dict()
    dcp.save(state, no_dist=True, storage_writer=dcp.HuggingFaceStorageWriter(
        str(out.path), {name: 1 + name.startswith("5.") for name in state}, save_distributed=True))
    assert_equal(out.export().weights, state)
    out.label["members"].append(["b", 1])       # it may have had nothing to write
    with pytest.raises(ExportError, match="may be missing.*no record") as raised:
        out.export()
    assert out.first_save() == str(raised.value)
    assert_equal(out.export(model=net()).weights, state)
    out.extras["record-0"] = rank.stored[-1]
    assert_equal(out.export().weights, state)

    max(out.path.iterdir()).unlink()
    with pytest.raises(ExportError, match="the export lacks 5.weight"):
        out.export()
    out.extras.clear()
    out.label["members"].pop()
    for options in {}, {"weights": "."}:
        with pytest.raises(ExportError, match="may be missing"):
            out.export(**options)


def test_one_pickle_of_several_is_no_model(out):
    state = net().state_dict()
    torch.save(state, path := out.path / "pytorch_model-00001-of-00001.bin")
    assert_equal(out.export().weights, state)
    path.rename(out.path / "pytorch_model-00001-of-00002.bin")
    with pytest.raises(ExportError, match="may be missing"):
        out.export()


@pytest.mark.parametrize(("writer", "lost"), [
    ("compressed", ".metadata"), ("compressed", "*.distcp"), ("hugging face", "*.index.json")])
def test_an_earlier_save_does_not_stand_in_for_one_that_lacks_a_file(out, writer, lost):
    early, late = net().state_dict(), net().state_dict()
    for name, state in ("step-3", early), ("step-9", late):
        dcp.save(state, storage_writer=WRITERS[writer](str(out.path / name)), no_dist=True)
    out.steps = {f"step-3/{each.name}": 3 for each in (out.path / "step-3").iterdir()}
    assert_equal(out.export().weights, late)
    next((out.path / "step-9").glob(lost)).unlink()
    with pytest.raises(ExportError, match="step-9.* is missing"):
        out.export()
    assert_equal(out.export(weights="step-3").weights, early)


class Scaled(torch.Tensor):
    """Its inner tensor is not its value."""

    @staticmethod
    def __new__(cls, inner):
        return torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)

    def __init__(self, inner):
        self._tensor = inner

    @classmethod
    def __torch_dispatch__(cls, call, _types, args, kwargs=None):
        result = call(args[0]._tensor, *args[1:], **kwargs or {})
        return cls(result) if torch.is_tensor(result) else result


def test_the_first_save_shows_a_shard_that_cannot_be_read(out):
    dcp.save({"weight": Scaled(torch.ones(2, 2))}, checkpoint_id=out.path / "1", no_dist=True)
    with pytest.raises(ExportError, match="a shard of 'weight'.*no plain tensor") as raised:
        out.export()
    assert out.first_save() == str(raised.value)


def test_the_first_save_shows_nan_and_a_missing_description(out):
    torch.save({"weight": torch.full((2, 2), torch.nan)}, out.path / "last.pt")
    assert "'weight' is NaN" in out.first_save()
    assert out.first_save(formats=" onnx") == models.NO_CONFIG


RANKS = """
import os, sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.filesystem import SerializationFormat
from torch.distributed.fsdp import fully_shard
from torchao.float8 import Float8LinearConfig, convert_to_float8_training
os.chdir(sys.argv[1])
child = os.fork()
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", world_size=2, rank=int(not child))
def sharded(float8=False):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Linear(32, 16))
    model.register_buffer("table", torch.randn(3))
    model.one_row = torch.nn.Parameter(torch.randn(1, 5))
    if child:
        torch.save(model.state_dict(), "wanted.pt")
    if float8:
        convert_to_float8_training(model, config=Float8LinearConfig(
            enable_fsdp_float8_all_gather=True, emulate=True))
        if child:
            os.makedirs("saves/float8 whole")
            torch.save(model.state_dict(), "saves/float8 whole/last.pt")
    return fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,))).state_dict()
dcp.save({"model": sharded(True)}, checkpoint_id="saves/float8")
state = sharded()
dcp.save({"model": state}, checkpoint_id="saves/alone", use_collectives=False)
dcp.save({"model": state}, storage_writer=dcp.FileSystemWriter(
    "saves/safetensors", serialization_format=SerializationFormat.SAFETENSORS))
for name, joins in ("by rank", False), ("consolidated", True):
    dcp.save(state, storage_writer=dcp.HuggingFaceStorageWriter(
        f"saves/{name}", save_distributed=True, enable_consolidation=joins))
dcp.save(state, storage_writer=dcp.HuggingFaceStorageWriter(f"overwritten-{dist.get_rank()}"))
dcp.async_save({"model": state}, checkpoint_id="saves/async").result()
dcp.save({"weight": torch.full((2, 2), float(dist.get_rank()))}, checkpoint_id="stages",
         use_collectives=False)
dist.barrier()
os._exit(os.wait()[1] != 0 if child else 0)
"""


@pytest.mark.full
def test_the_saves_of_two_ranks_and_of_float8(out, tmp_path):
    subprocess.run(["bash", "tests/oracle/venv.sh", "shrink"], cwd=harness.ROOT, check=True)
    paths = [str(harness.ROOT / "build/venv-oracle/torchao"), os.environ.get("PYTHONPATH", "")]
    subprocess.run([sys.executable, "-c", RANKS, tmp_path], check=True, env={
        **os.environ, "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": os.pathsep.join(paths)})
    out.label["members"] = [["a", 2]]
    for out.path in sorted((tmp_path / "saves").iterdir()):
        found = out.export()
        assert_equal(found.weights, torch.load(tmp_path / "wanted.pt"))
        assert not found.left_out and out.first_save() == "", out.path
    for name, pattern in (("alone", "__1.metadata"), ("alone", "__1_0.distcp"), ("alone", "__1*"),
                          ("by rank", "shard-00001-*"), ("by rank", "shard-00002-*")):
        out.path = tmp_path / "saves" / name
        lost = [each.rename(tmp_path / each.name) for each in list(out.path.glob(pattern))]
        with pytest.raises(ExportError, match="(is|may be) missing"):
            out.export()
        for each in lost:
            each.rename(out.path / each.name)
    out.path = tmp_path / "overwritten-0"
    with pytest.raises(ExportError, match="lacks the tensor|have overwritten"):
        out.export()
    out.path = tmp_path / "stages"
    with pytest.raises(ExportError, match="different values of 'weight'"):
        out.export()


@pytest.mark.full
@pytest.mark.parametrize(("whole", "has_base", "kind"), [
    ("merged", True, "adapter"), ("adapter", True, "adapter"), ("base", True, "adapter"),
    ("merged", False, "pretrained"), ("base", False, None)])
def test_an_adapter_beside_a_whole_model(out, tmp_path, whole, has_base, kind):
    import peft
    import transformers
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1,
        num_attention_heads=2))
    base.save_pretrained(tmp_path / "base")
    if has_base:
        base = transformers.LlamaForCausalLM.from_pretrained(tmp_path / "base")
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM",
                                                      init_lora_weights=False)).eval()
    tokens = torch.arange(8)[None]
    wanted = model(tokens).logits
    model.save_pretrained(out.path / "adapter")
    (model.unload() if whole == "base" else model.merge_and_unload()).save_pretrained(
        out.path / whole)
    if kind is None:
        with pytest.raises(ExportError, match="several models"):
            out.export()
        return
    found = out.export()
    assert found.saved.kind == kind and out.first_save(formats="huggingface") == ""
    loaded = models.load(kind, *found.folder.glob("*.safetensors"), None)
    torch.testing.assert_close(loaded(tokens).logits, wanted)
