"""Ranks and starts with other data, versions or settings are told of, and healthy ones are not."""
import os
import random
import shutil
import time
from pathlib import Path

import harness
import numpy
import own_runs
import pytest
import torch
from readers import Host
from torch.utils.data import DataLoader, DistributedSampler

import viaduct
from viaduct.consistency import data_survey, forked_call
from viaduct.consistency.metric_names import MetricNames
from viaduct.errors import ViaductError
from viaduct.loop.checks import own_data
from viaduct.loop.data.loader import Loader

SCRIPT = Path(__file__).with_name("same_script.py")
SHARED = numpy.random.default_rng(0)


class Data:
    def __init__(self, get, count=64, **attributes):
        self.get, self.count = get, count
        vars(self).update(attributes)

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return self.get(self, index)


def facts_of(get, collate=None, **more):
    return data_survey.of_samples(Data(get, **more), collate).facts


# ---- the survey of one rank ----
def test_one_other_sample_or_another_collate_fn_shows():
    plain = facts_of(lambda _, i: (torch.ones(3) * i, f"text {i}"))
    assert list(plain) == ["length", "samples4", "samples12", "samples48"]
    assert plain == facts_of(lambda _, i: (torch.ones(3) * i, f"text {i}"))
    assert plain != facts_of(lambda _, i: (torch.ones(3) * i, f"text {i + (i == 17)}"))
    assert facts_of(lambda _, i: i, sum)["batch"] != facts_of(lambda _, i: i, max)["batch"]


def test_a_path_counts_as_its_content(tmp_path):
    for name, text in (("here", "cat"), ("there", "cat"), ("other", "dog")):
        (tmp_path / name).write_text(text)
    here, there, other = (facts_of(lambda data, i: (i, data.path), path=path) for path in (
        tmp_path / "here", str(tmp_path / "there"), tmp_path / "other"))
    assert here == there != other


def test_augmentation_from_the_global_generators_is_no_difference():
    def get(_, i):
        return i + random.random() + numpy.random.rand() + torch.rand(1)

    first = data_survey.of_samples(Data(get))
    get(None, 0)
    assert data_survey.of_samples(Data(get)) == first
    assert (first.generator, first.repeats) == ("", True)


@pytest.mark.parametrize(("get", "own", "named"), [
    (lambda d, _: d.own.random(), numpy.random.default_rng(), "dataset.own (Generator)"),
    (lambda d, _: d.own[0].rand(), [numpy.random.RandomState()], "dataset.own[0] (RandomState)"),
    (lambda d, _: torch.rand(1, generator=d.own), torch.Generator(), "dataset.own (Generator)"),
    (lambda d, _: SHARED.random(), None, "SHARED (Generator)"),
    (lambda d, i: i, random.Random(), ""),      # it only made the split
    (lambda d, _: d.own.seed(random.random()) or d.own.random(), random.Random(), ""),
])
def test_a_generator_that_the_samples_depend_on_is_named(get, own, named):
    survey = data_survey.of_samples(Data(get, own=own))
    assert (survey.generator, survey.repeats) == (named, True)
    assert not data_survey.of_samples(Data(get, own=own), restored={
        id(own[0] if isinstance(own, list) else own), id(SHARED)}).generator


def test_samples_that_never_repeat_are_not_compared():
    survey = data_survey.of_samples(Data(lambda *_: numpy.random.default_rng().random()))
    assert survey == ({"length": "64"}, "", False)


def test_the_survey_leaves_no_trace(tmp_path):
    def get(data, index):
        data.opened = True
        os.lseek(data.file.fileno(), index, os.SEEK_SET)
        return data.own.random(), os.read(data.file.fileno(), 1)

    (tmp_path / "rows").write_bytes(bytes(range(64)))
    with open(tmp_path / "rows", "rb") as file:
        data, before = Data(get, file=file, own=random.Random(1)), torch.get_rng_state()
        assert "samples48" in data_survey.of_samples(data).facts
        assert os.lseek(file.fileno(), 0, os.SEEK_CUR) == 0
    assert data.own.random() == random.Random(1).random() and not hasattr(data, "opened")
    assert torch.equal(before, torch.get_rng_state())


def test_a_data_set_that_fails_crashes_or_hangs_costs_only_the_comparison():
    assert facts_of(lambda *_: 1 / 0) == facts_of(lambda *_: os._exit(1)) == {"length": "64"}
    assert forked_call.results_of(lambda: iter([time.sleep(600)]), 0.1) == []


def test_a_later_shard_with_other_rows_shows():
    def survey(odd):
        return data_survey.of_shards(viaduct.Shards(range(4), lambda shard, _: [shard == odd]))

    assert survey(None) == survey(None) != survey(2)


def told_of(loader, world_size=2, **named):
    told = {}
    own_data.tell(told.__setitem__, "loader", loader, {"loader": loader, **named}, world_size)
    return told


def test_the_data_of_an_own_loader_is_compared_or_the_user_is_told():
    def divided(data):
        return DataLoader(data, 2, sampler=DistributedSampler(data, 2, 0))

    data, other = Data(lambda _, i: i), Data(lambda _, i: -i)
    assert list(told_of(divided(data))) == ["same/data9"]
    assert told_of(divided(data)) == told_of(DataLoader(data), 1) != told_of(divided(other))
    for why, told in {
            "no DataLoader": told_of([1, 2]),
            "a stream": told_of(DataLoader(torch.utils.data.ChainDataset([]))),
            "changes": told_of(divided(data), data=data),
            "its whole data set": told_of(DataLoader(data, shuffle=True)),
            "among all ranks": told_of(divided(data), 4),
            "only the length": told_of(divided(Data(lambda *_: os.urandom(8))))}.items():
        assert why in told["data_not_compared"]


def test_a_generator_that_the_run_cannot_seed_gets_a_notice():
    for survey, text in ((data_survey.Survey({}, "dataset.own"), "generator dataset.own"),
                         (data_survey.Survey({}, "", False), "other values for the same index")):
        told = {}
        data_survey.tell(told.__setitem__, 0, survey)
        assert text in told["own_generator"]


# ---- settings ----
def test_worker_init_fn_reaches_the_scripts_data_set():
    def double(_):
        torch.utils.data.get_worker_info().dataset.factor = 2

    data = Data(lambda data, i: data.factor * i, count=4, factor=1)
    loader = Loader(Host(), data, batch_size=4, num_workers=1, worker_init_fn=double,
                    multiprocessing_context="fork")
    assert [batch.tolist() for batch in loader] == [[0, 2, 4, 6]]


def test_metric_names_stay_apart_and_a_lost_one_is_told():
    told, recorded = [], []

    def put(name):
        if len(recorded) == 6:
            raise ViaductError("too many")
        recorded.append(name)

    names = MetricNames(lambda kind, _: told.append(kind))
    for name in ("val/acc", "mAP50(B)", "acc@1", "acc 1", "точность", "x" * 80, "late", "later"):
        names.record(name, put)
    assert recorded[:3] == ["val/acc", "mAP50_B", "acc_1"]
    assert len(set(recorded)) == 6 and max(map(len, recorded)) == 63 and "точность" in recorded
    assert told == ["metric_renamed"] * 2 + ["metric_dropped"]


def test_a_valid_metric_name_is_never_changed():
    names, recorded = MetricNames(lambda *_: None), []
    for name in ("val loss", "val_loss", "val loss"):
        names.record(name, recorded.append)
    assert recorded[1] == "val_loss" != recorded[2]


# ---- in runs ----
def notices(spec):
    return {each["kind"]: each["text"] for each in harness.report(spec.parent / "run")["notices"]}


def test_sites_that_differ_are_named(workspace, forked):
    spec = own_runs.write_spec(workspace, SCRIPT, 0.1, 16, "reversed", "older")
    assert "accept: [data_differ]" in own_runs.failed(spec)
    spec = own_runs.write_spec(workspace, SCRIPT, 0.1, 16, "reversed", "older",
                               accept=["data_differ"])
    shutil.rmtree(workspace / "run")
    own_runs.completed(spec)
    told = notices(spec)
    assert sorted(told) == ["data_differ", "versions_differ"]
    assert all("site a" in text and "site b" in text for text in told.values())
    assert "2.4.99" in told["versions_differ"]
    assert "training data" in harness.viaduct("logs", workspace / "run", "--level", "warn").stdout
    assert '"acc_1":0.5' in (workspace / "run/metrics.jsonl").read_text()


def test_own_loaders_that_differ_and_idle_settings_are_named(workspace, forked):
    spec = own_runs.write_spec(workspace, SCRIPT, 0.1, 16, "own", "idle", ranks=[1, 1],
                               train={"seed": 5}, accept=["data_differ", "scripts_differ"])
    report = own_runs.completed(spec)
    told = notices(spec)
    assert sorted(told) == ["data_differ", "samples_not_counted", "script_seed_counts",
                            "scripts_differ", "unused_option"]
    assert "samples instead of" in told["data_differ"]
    assert "another version of helper.py" in told["scripts_differ"]
    assert "train.seed is 5" in told["script_seed_counts"]
    for text in ("lookahead of run.loader", "one worker process instead of 2"):
        assert any(text in each["text"] for each in report["notices"])
