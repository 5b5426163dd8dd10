"""The user sees a program's output, its values, and the rank that others wait for. No torch."""
import json
import math
import random
import sys
from types import SimpleNamespace
from unittest import mock

import harness
import pytest
from torchrun.runs import World

from viaduct import patches
from viaduct.torchrun import channel
from viaduct.torchrun.sight import hangs, loggers, names, pipe, waits
from viaduct.torchrun.sight.values import Values
from viaduct.torchrun.sight.waits import Count

SECRET = "zq81zq82zq83zq84"
PROGRAM = """import os, pathlib, sys, time
from viaduct.torchrun import channel
from viaduct.torchrun.sight import pipe
def until(name):
    while not os.path.exists(f"{sys.argv[1]}/{name}"):
        time.sleep(0.05)
print(f"rank {os.environ['RANK']} has {os.environ['MY_TOKEN']} of P-123456\\033[2J")
until("begin")
channel.stepped()
pipe.write({"train/loss": 2.5, "lr": 0.5, "</script><b>": 1, os.environ["MY_TOKEN"]: 1,
            "dice/P-123456": 1, "viaduct.steps": 1000, "损失": 4,
            **{f"n{i}": i for i in range(61)}})
while not os.path.exists(f"{sys.argv[1]}/end"):
    channel.stepped()
    time.sleep(0.3)
pipe.write({"train/loss": 1.5, "eval/loss": 3})
print("\\r1/2\\r2/2", end="")"""


@pytest.mark.parametrize("hub", [False, True])
def test_output_and_values_reach_the_screens(workspace, hub):
    def status():
        return json.loads(harness.viaduct("status", world.dir, "--json").stdout)
    world = World(workspace, "python3", "-c", PROGRAM, workspace, hub=hub,
                  ranks=[2] if hub else [1, 1], worker={"env": {"MY_TOKEN": SECRET}},
                  log={"mask": {"id": r"P-\d{6}"}})
    run = world.start("coordinator.metrics=127.0.0.1:0")
    joined = [world.join("a")] if hub else []
    world.wait_for(lambda: "rank 0 has [MY_TOKEN]****** of [id]****\n" in world.terminal())
    assert "started  no step yet" in harness.viaduct("status", world.dir).stdout
    (workspace / "begin").touch()
    world.wait_for(lambda: all(map(status().get, ["loss", "eta_seconds"])))
    assert [status().get(key) for key in ("loss", "lr", "steps", "before_first_step")] == [
        2.5, 0.5, 1000, None]
    assert "loss  2.5" in harness.viaduct("top", world.dir, "--once").stdout
    world.wait_for(lambda: " more\n" in harness.viaduct("top", world.dir, "--once").stdout)
    (workspace / "end").touch()
    assert world.ends(run)["final"]["train_loss"] is None
    assert all(each.wait(world.patience_s) == 0 for each in joined)
    assert "\n2/2\n" in world.terminal() and "rank 1 has" not in world.terminal()
    lines = harness.json_lines(world.dir / "metrics.jsonl")
    assert 1.5 in [line["loss"] for line in lines]
    assert 3 in [line.get("values", {}).get("eval/loss") for line in lines]
    for name in "report.html", "metrics.prom", "metrics.jsonl":
        text = (world.dir / name).read_text()
        assert "script__b_" in text and SECRET not in text and "dice/P-123456" not in text
        assert "损失" in text
    assert len({name for line in lines for name in line.get("values", {})}) == 64
    assert ["contains a secret" in text for text in world.notices("metric_dropped")] == [True]
    assert not world.notices("loss_not_finite") + world.notices("metric_renamed")


@pytest.mark.parametrize(("logged", "shown", "notices"), [
    (["val/loss", "Loss/train", "loss", "Loss/train"],
     ["val/loss", names.LOSS, "loss", names.LOSS], []),
    (["train_loss_epoch", "train_loss_step"], ["train_loss_epoch", names.LOSS], []),
    (["损失", "准确率", "Größe (m)", "a\u202e\x9b"], ["损失", "准确率", "Größe__m_", "a__"], []),
    (["a_b.2", "a b", "a@b", "", "viaduct.awaited"], ["a_b.2", "a_b", "a_b.3", None, None],
     ["metric_renamed", "metric_dropped"]),
    (["x" * 99, "a" + "损" * 30, "a" + "损" * 31], ["x" * 63, "a" + "损" * 20, f"a{'损' * 19}.2"],
     ["metric_renamed"]),
    (["loss", *map(str, range(64)), "lr"], [names.LOSS, *map(str, range(64)), names.LEARNING_RATE],
     []),
    ([*map(str, range(66)), "learning_rate"],
     [*map(str, range(64)), None, None, names.LEARNING_RATE], ["metric_dropped"])])
def test_names(logged, shown, notices):
    told = []
    assert list(map(names.Names(lambda kind, _: told.append(kind)).of, logged)) == shown
    assert told == notices


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(channel.VARIABLE, str(tmp_path))
    monkeypatch.setattr(channel, "steps", lambda: 7)
    return str(tmp_path)


def test_wandb(folder, monkeypatch):
    """Uses a stand-in with the form of wandb's records."""
    class Interface:
        def _publish_partial_history(self, history):
            return history
    monkeypatch.setitem(sys.modules, patches.WANDB_HISTORY.partition(":")[0],
                        SimpleNamespace(InterfaceShared=Interface))
    loggers._watch(patches.WANDB_HISTORY, loggers._wandb_logs)
    logged = {"loss": 2, "val": {"top1": 0.5}, "_timestamp": 1, "text": "a",
              "picture": {"_type": "image-file", "width": 8}}
    history = SimpleNamespace(item=[SimpleNamespace(key=key, value_json=json.dumps(value))
                                    for key, value in logged.items()])
    reader = pipe.Reader(folder)
    for given in "another form", *[history] * 1000:     # more than the pipe holds
        assert Interface()._publish_partial_history(given) is given
    assert set(reader.read()) == {(7, "loss", 2), (7, "val.top1", 0.5)}


def test_long_names_that_differ_at_their_ends_stay_apart(folder):
    reader = pipe.Reader(folder)
    pipe.write({f"{'layer.' * 30}{end}": 1 for end in ("weight", "bias")})
    assert len({name for _, name, _ in reader.read()}) == 2


def test_only_a_loss_that_is_not_finite_gets_a_notice(folder):
    values = Values(link := mock.Mock(has_secret=lambda _: False), folder, 1, channel.steps)
    for loss, count in (1, 0), (math.nan, 1), (math.inf, 1):
        pipe.write({"loss": loss, "grad_norm": math.inf})
        values.flush()
        assert link.notice.call_count == count


AHEAD, BEHIND = Count("all", 0b111, 5, True), Count("all", 0b111, 4, False)


@pytest.mark.parametrize(("counts", "awaited"), {
    "one is behind": ([[AHEAD], [BEHIND], [AHEAD]], {1}),
    "one is silent": ([[], [AHEAD], [AHEAD]], {0}),
    "a slow link": ([[AHEAD]] * 3, set()),
    "all evaluate": ([[BEHIND], [BEHIND], []], set()),
    "NCCL": ([[Count("all", 0b111, 5, False, True)], [BEHIND], []], {1}),
    "a chain": ([[AHEAD], [BEHIND, Count("pair", 0b110, 1, True)], [BEHIND]], {2}),
    "a deadlock": ([[AHEAD], [BEHIND, Count("pair", 0b011, 1, True)], [AHEAD]], {0, 1})}.values())
def test_who_is_awaited(counts, awaited):
    judge = hangs.Judge(3)
    for rank, own in enumerate(counts):
        judge.hear(rank, waits.decode(waits.encode(own)))
    assert not judge.awaited(0) and not judge.awaited(hangs.PATIENCE_S - 1)
    assert judge.awaited(hangs.PATIENCE_S) == awaited
    for rank, own in enumerate(counts):
        judge.hear(rank, [each._replace(calls=each.calls + 1) for each in own])
    assert not judge.awaited(hangs.PATIENCE_S + 1)


def test_damaged_counts_and_values_raise_nothing(folder):
    dice, good = random.Random(1), waits.encode([AHEAD, BEHIND]).encode()
    reader = pipe.Reader(folder)
    assert waits.decode(b"[" * 60000) == waits.decode(b"{}") == []
    with open(f"{folder}/{pipe.FILE}", "wb", buffering=0) as file:
        for _ in range(2000):
            at = dice.randrange(len(good))
            new = dice.choice([dice.randbytes(1), b"-", b"1e999", b"[]", b"null", b"fff"])
            counts = waits.decode(good[:at] + new + good[at + dice.randrange(4):])
            assert waits.causes(waits.awaited_by({0: counts}), 3) <= {0, 1, 2}
            file.write(dice.randbytes(dice.randrange(300)))
            for _, logged, _ in reader.read():
                name = names.Names(lambda *_: None).of(logged)
                assert name.isprintable() and len(name.encode()) <= names.NAME_BYTES
                assert not set(name) & set('"\\<& ')
