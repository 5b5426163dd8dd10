"""A restart restores what a framework holds, and names what else has begun again."""
import argparse
import csv
import json
import os
import random
import re
import subprocess
import sys
from pathlib import Path

import harness
import own_runs
import pytest
from loop import forks

from viaduct.loop.checks.carried import Source


@pytest.fixture(scope="module")
def path(frameworks):
    with forks.path("transformers.trainer", "lightning.pytorch", "warm_loop") as made:
        yield made


@pytest.fixture
def restarted(path, workspace):
    def run(kind, advice):
        """The script's result, and the names in the notices."""
        spec = own_runs.write_spec(workspace, own_runs.HERE / "forgetting_job.py", workspace, kind)
        report = own_runs.completed(spec, PATH=path)
        assert (report["steps"], len(list(workspace.glob("killed-?")))) == (12, 2)
        names = set()
        for notice in report["notices"]:
            found = re.search(r"these variables: (.*)\. If", notice["text"])
            assert found and advice in notice["text"], notice
            names.update(found[1].split(", "))
        first, other = (json.loads(each.read_text()) for each in workspace.glob("result-?.json"))
        assert first == other
        return first, names

    return run


def test_own_loop(restarted, workspace):
    assert restarted("own", "in state=") == ({"steps": 12}, {
        "best", "total", "history", "meter.count", "half.lost", "twin.bias", "noise", "calls",
        "net.passes", "add.count", "ticks"})
    lines = harness.json_lines(workspace / "run/metrics.jsonl")
    assert {line["loss"] for line in lines if "loss" in line} == {2.0}
    assert set(re.findall(r'"logged_loss": ([\d.]+)', json.dumps(lines))) == {"5"}


def test_accelerate(restarted, workspace):
    assert restarted("accelerate", "register_for_checkpointing") == (
        {"trigger": True}, {"updates", "half.kept", "calls", "net.module.passes"})
    assert sorted(each.name for each in workspace.glob("checkpoints/*")) == [
        f"checkpoint_{i}" for i in range(3)]


def test_trainer(restarted):
    chance = random.Random(1)
    drawn = [chance.random() for _ in range(12)][-1]
    assert restarted("trainer", "a callback's attribute") == (
        {"is_whole": True, "count": 12, "drawn": drawn, "norm": 13}, {"calls", "made.model.passes"})


def test_lightning(restarted, workspace):
    assert restarted("lightning", "LightningModule") == (
        {"count": 12, "beta": 12, "level": 12, "batches": 24, "last": 4},
        {"calls", "module.net.passes"})
    assert len(list(workspace.glob("board/version_0/events.*"))) == 2, "one of each start"
    for name, column in ("next", "rising"), ("next", "extra"), ("set", "rising"):
        (file,) = workspace.glob(f"{name}/*/metrics.csv")
        rows = csv.DictReader(file.read_text().splitlines())
        assert [int(row["step"]) for row in rows if row[column]] == list(range(12))


@pytest.mark.parametrize("version", [None, 7])
def test_a_long_csv_file_goes_on_outside_the_seals(frameworks, tmp_path, version):
    import lightning.pytorch as pl

    from viaduct.integrations.lightning.logs import KEPT, Logs
    told = []

    def start(saved, site="a"):
        logger = pl.loggers.CSVLogger(tmp_path, site, version)
        logger.save()
        logs = Logs(argparse.Namespace(loggers=[logger], is_global_zero=True), pl, site,
                    lambda kind, _: told.append(kind))
        if saved is not None:
            logs.load(saved)
        return logger, logs

    saved = None
    for first in 0, 10, 20:
        logger, logs = start(saved)
        for step in range(first, first + 10):
            logger.log_metrics({f"column{step // 8}": "x" * 5000}, step)
            saved = logs.save()
        logger.log_metrics({f"lost{first}": 1}, 99)
        logger.save()
    file = Path(start(saved)[0].experiment.metrics_file_path)
    steps = [int(row["step"]) for row in csv.DictReader(file.read_text().splitlines())]
    assert (steps, told) == (list(range(30)), []) and len(str(saved)) < 1000
    start({}, "b")
    file.unlink()
    file.with_name(KEPT).unlink()
    start(saved)
    assert told == ["log_begins_again"] * 2


@pytest.mark.parametrize(("rest", "rank"), [("", 2), ("def later(): import viaduct", 0)])
def test_only_an_unchanged_module_has_one_rank_0(tmp_path, rest, rank):
    """With `python -m`, the program's files are unknown at its start."""
    (stand_in := tmp_path / "lightning/fabric/utilities").mkdir(parents=True)
    (tmp_path / "lightning/__init__.py").touch()
    (stand_in / "rank_zero.py").write_text("class rank_zero_only: rank = 0")
    (tmp_path / "train.py").write_text("from lightning.fabric.utilities.rank_zero import *\n"
                                       f"print(rank_zero_only.rank)\n{rest}")
    assert rank == int(subprocess.check_output([sys.executable, "-m", "train"], cwd=tmp_path, env={
        **os.environ, "VIADUCT_LOOP": '{"sites": ["a", "b"], "ranks": [2, 1]}', "VIADUCT_SITE": "b",
        "PYTHONPATH": f"{harness.ROOT}/python/viaduct/torchrun/entry/hook"}))


def test_what_spans_one_site_outside_the_loop_is_named(path, workspace):
    script = own_runs.HERE / "outside_loop_job.py"
    notices = own_runs.completed(own_runs.write_spec(workspace, script, workspace),
                                 PATH=path)["notices"]
    assert {(int(line), notice["kind"]) for notice in notices
            for line in re.findall(r"\.py:(\d+)", notice["text"])} == {
        (number, line.partition("# notice: ")[2])
        for number, line in enumerate(script.read_text().splitlines(), 1) if "# notice: " in line}


@pytest.mark.parametrize(("body", "carries", "acts"), [
    ("n += 1; print(n)", True, False),
    ("n += 1\n if n % 9 == 0: mean = 1 / n; run.log(mean=mean)", True, False),
    ("n += 1\n if n < 3:\n  for row in x: print(row)", True, False),
    ("n += 1\n for _ in range(n): use(x)", True, True),
    ("n += 1\n if n > 9: break", True, True),
    ("n += 1\n if args.limit is not None and n > args.limit: break", True, False),
    ("n += 1\n if args.warm: use(n)", True, True),
    ("n += 1\n if x: use(n)", True, True),
    ("rate = 1 / n; group['lr'] = rate; n = x", True, True),
    ("if x: n = x\nsave(n)", True, True),
    ("n = x\nsave(n)", False, True),
    ("if x: n = True; break\nsave(n)", True, True),
    ("for y in x:\n  if y: n = True; break\n if n: break", False, True),
    ("for y in x:\n  if y: n = True; break\n if n: use(x)", True, True),
    ("for y in x:\n  if y: n = True\n if n: break", True, True),
    ("if x: n = 1\n else: n = 2\n use(n)", False, True),
    ("with open(x) as n: use(n)", False, True),
    ("use([n for n in x]); n = 1", False, True)])
def test_what_a_loop_carries_and_uses(body, carries, acts):
    source = Source(f"args = parse()\nfor x in loader:\n {body}")
    variables = {"args": argparse.Namespace(limit=None, warm=True), "x": 0}
    assert ("n" in source.loops_at(2)[0].carried, source.acts("n", variables)) == (carries, acts)


@pytest.mark.parametrize(("batches", "index"), [
    ("tqdm(enumerate(loader, 1))", "i"), ("loader.enumerate()", None),
    ("enumerate(loader, start=run.step)", None)])
def test_only_a_plain_enumerate_begins_again(batches, index):
    assert Source(f"for i, x in {batches}:\n pass").loops_at(1)[0].counter == index
