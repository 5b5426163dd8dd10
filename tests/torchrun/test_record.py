"""The record of the model that trains, and the comparison of an export with it.

tests/long/test_adapter_matrix.py has PEFT, and tests/long/test_recorded_runs.py whole runs.
"""
import copy
import gc
import weakref

import pytest
import safetensors.torch
import torch
from torch import nn
from torchrun.recorded import Rank, comparison

from viaduct.common.record import settings, survey, values
from viaduct.compress.needs import ExportError
from viaduct.loop.phases import export as own_export
from viaduct.torchrun import channel

X = torch.linspace(-1, 1, 32).reshape(8, 4)


class Net(nn.Module):
    def __init__(self, activation=nn.ReLU, scale=1.0):
        super().__init__()
        self.base = nn.Linear(4, 6).requires_grad_(False)
        self.body = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), activation())
        self.head = nn.Linear(6, 2)
        self.register_buffer("scale", torch.full((4,), scale), persistent=False)

    def forward(self, x):
        return self.head(self.body(self.base(x * self.scale)))


def trained(model, rank=None, **options):
    return (rank or Rank()).train(model, lambda: model(X).square().mean(), **options).saves()


@pytest.fixture
def of_files(tmp_path):
    def compare(ranks, tensors, **options):
        safetensors.torch.save_file(dict(tensors), tmp_path / "model.safetensors")
        (found := comparison(ranks, **options)).of_files(tmp_path / "model.safetensors")
        return found.uncompared
    return compare


def of_module(ranks, module, **options):
    (found := comparison(ranks, model=module, **options)).of_module(module)
    return found.uncompared


def test_the_model_its_average_and_an_earlier_save_pass(of_files):
    rank = trained(model := Net())
    earlier, average = copy.deepcopy(model), torch.optim.swa_utils.AveragedModel(model)
    model.head = nn.Linear(6, 3)
    trained(model, rank)
    assert of_files([rank], model.state_dict()) == of_module([rank], copy.deepcopy(model)) == ""
    assert of_module([rank], earlier, step=2, weights="early") == ""
    assert of_module([rank], average, step=2, weights=":ema") == ""
    with pytest.raises(ExportError, match=r"head.weight has the shape \[2, 6\] in the export"):
        of_module([rank], earlier)


@pytest.mark.parametrize(("other", "words"), [
    ({"activation": nn.GELU}, "body.2.activation is 'GELU' in the export, and was 'ReLU'"),
    ({"scale": 2.0}, "the save lacks scale, and the export has other values")])
def test_a_model_of_the_same_shapes_that_computes_otherwise_is_refused(other, words):
    with pytest.raises(ExportError, match=f"{words}.*Let export.script"):
        of_module([trained(Net())], Net(**other))


def test_a_part_needs_a_choice(of_files):
    rank = trained(model := Net())
    with pytest.raises(ExportError, match="lacks head.weight, which has trained.*only that part"):
        of_files([rank], model.body.state_dict())
    assert of_files([rank], model.body.state_dict(), weights="body.pt") == ""
    with pytest.raises(ExportError, match="lacks body.1.running_mean"):
        of_files([rank], model.named_parameters())
    assert "left out its frozen weights" in of_files([rank], {
        name: each for name, each in model.state_dict().items() if not name.startswith("base.")})


def test_another_model_is_never_called_compared(of_files):
    rank, other = trained(Net()), nn.Linear(5, 5)
    with pytest.raises(ExportError, match="has no tensor like bias"):
        of_files([rank], other.state_dict())
    assert of_module([rank], other, weights=False).startswith("Nothing was compared")
    assert "the save has no record" in of_files([Rank()], other.state_dict())


def test_each_network_of_a_gan_passes(of_files):
    both = nn.ModuleDict({"one": nn.Linear(4, 3), "other": nn.Linear(4, 1)})
    rank = trained(both.other, trained(both.one))
    assert of_files([rank], both.one.state_dict()) == of_files([rank], both.state_dict()) == ""


def test_an_optimizer_may_have_only_copies(of_files):
    model, master = Net(), nn.Parameter(torch.ones(3))
    rank = Rank().train(model, master.sum, parameters=[master]).saves()
    assert of_files([rank], model.state_dict()) == ""
    assert of_files([rank], {"prompt": master}).startswith("Nothing was compared")


def test_stages_are_told_from_replicas(of_files):
    models = [nn.Linear(4, 4), nn.Linear(4, 4)]
    stages = [trained(each, Rank(at, False)) for at, each in enumerate(models)]
    with pytest.raises(ExportError, match="ranks 0 and 1 have trained different weights"):
        of_files(stages, models[0].state_dict())
    of_module(stages, nn.Sequential(*models), weights=False)

    twin = copy.deepcopy(models[0])
    drifting = [trained(models[0], Rank(0, False)), trained(twin, Rank(1, False), rate=1)]
    assert of_files(drifting, twin.state_dict()) == ""
    models[1].load_state_dict(models[0].state_dict())       # an average of other first weights
    assert of_files([each.saves() for each in stages], twin.state_dict()) == ""


def test_a_frozen_tensor_is_hashed_once_and_again_after_a_change(monkeypatch):
    model = nn.Sequential(nn.Linear(4, 8192), nn.Linear(8192, 1))
    hashed, value_of = [], values.value_of
    model[0].requires_grad_(False)
    monkeypatch.setattr(values, "value_of", lambda own, *more: (
        hashed.append(own.shape), value_of(own, *more))[1])
    rank = trained(model).saves()
    assert (hashed, len(rank.stored)) == ([(8192, 4), (8192,)], 1)
    changes = lambda each: each[77, 1].add_(1), lambda each: each.data.mul_(2)
    for count, change in enumerate(changes):
        change(model[0].weight)
        assert len(rank.saves().stored) == 2 + count and hashed[2:] == [(8192, 4)] * (count + 1)


def test_the_record_outlives_the_model_and_keeps_none_alive(of_files):
    rank = trained(model := Net())
    tensors, alive = copy.deepcopy(model.state_dict()), weakref.ref(model)
    del model
    gc.collect()
    assert alive() is None and of_files([rank.saves()], tensors) == ""


def test_an_error_of_the_record_stays_out_of_the_training(monkeypatch, of_files):
    rank, told = trained(model := Net()), []
    monkeypatch.setattr(channel, "notice", lambda kind, text: told.append(kind))
    monkeypatch.setattr(survey, "settings_of", lambda modules: 1 / 0)
    trained(model, rank)
    assert told == ["no_record"] and "no record" in of_files([rank], model.state_dict())


def test_no_recorded_setting_loads_code():
    own = {"model_type": "llama", "text": {"model_type": "llama", "size": 1}, "auto_map": {"a": 1}}
    hostile = {"auto_map": {"AutoModel": "code.Net"}, "_attn_implementation": "x", "size": 2,
               "experts_implementation": "some/kernel", "custom_generate": "x",
               "tokenizer_class": "X",
               "model_type": "timm_wrapper", "text": {"model_type": "timm_wrapper", "size": 3},
               "more": {"model_type": "timm_wrapper"}, "base": "some/repository"}
    assert settings.applied(own, settings.harmless(hostile)) == {
        **own, "size": 2, "text": {"model_type": "llama", "size": 3}}


def test_an_own_loop_notices_a_setting_that_its_training_has_changed():
    class Checkpoint:
        def __init__(self, **tree):
            self.trees = {0: tree}

    model, text = Net(), survey.SettingsText()
    assert own_export.take_settings(Net(), Checkpoint(settings=text.of(model)))
    assert not own_export.take_settings(Net(), Checkpoint())
    model.body[1].eps = 0.5
    with pytest.raises(ExportError, match="body.1.eps is 1e-05 in the export, and was 0.5"):
        own_export.take_settings(Net(), Checkpoint(settings=text.of(model)))
