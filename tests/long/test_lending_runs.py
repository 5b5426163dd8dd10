"""With lending, a Trainer and Lightning compute what they compute under torchrun.

An epoch has ten micro-batches at each rank, so its third step is short.
"""
import json
import sys

import harness
import pytest
from loop import forks
from torchrun import rehearsals
from torchrun.lending_runs import lending

THREE_TO_ONE = {"shares": [3, 1]}


def test_a_trainer_with_a_kill(workspace):
    adam = {"optim": "adamw_torch", "learning_rate": 0.003, "eval_strategy": "epoch"}
    trainings = {"llama": {"llama": True, "steps": 20, "saves": 8, "kill": 11, "settings": adam},
                 "drops": {"llama": True, "steps": 20, "fault": "drops", "settings": adam}}
    with lending(workspace, trainings, THREE_TO_ONE) as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "llama")
    assert [found.counts("llama", step) for step in (0, 2, 19)] == [[6, 2], [2, 2], [6, 2]]
    assert len(harness.report(world.dir)["restarts"]) == 1
    assert found.counts("llama", 10) == [12, 4]     # before and after the kill
    assert found.distance(wanted, "drops") > 1e-3
    assert world.kinds_of_lending() == {"lend/shares"}


def test_lightning_with_a_kill(workspace):
    trainings = {"saved": {"kind": "lightning", "steps": 20, "saves": 2, "kill": 10}}
    with lending(workspace, trainings, THREE_TO_ONE) as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "saved")
    assert [found.counts("saved", step) for step in (0, 2, 9, 19)] == [[6, 2], [2, 2], [12, 4],
                                                                       [6, 2]]


def test_lightning_repeats_its_save_in_the_first_step_of_a_restart(workspace):
    trainings = {"saved": {"kind": "lightning", "steps": 8, "size": 2, "saves": 5, "kill": 7,
                           "unit": "every_n_train_steps"}}
    with lending(workspace, trainings, THREE_TO_ONE) as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "saved")
    assert found.counts("saved", 7) == [3, 1]


def test_trainers_at_sites_of_two_sizes(workspace):
    """One rank lends to two, which may get unequally many."""
    trainings = {
        "own divisor": {"llama": True, "settings": {"average_tokens_across_devices": False}},
        "no count": {"kind": "seq2seq", "size": 3, "settings": {"eval_strategy": "epoch"}},
        "stream": {"stream": True, "rows": 54},
        "lora": {"llama": True, "lora": True, "settings": {"gradient_checkpointing": True}},
        "compiled": {"settings": {"torch_compile": True, "torch_compile_backend": "aot_eager"}},
        "trusted": {"kind": "own", "fault": "counter"}}
    lend = {"shares": [4, 1], "trust": ["Own", "Net.calls"]}
    with lending(workspace, trainings, lend, ranks=(2, 1)) as world:
        found, wanted = world.printed(), world.oracle()
    for name in trainings:
        found.check_equals(wanted, name)
    assert found.counts("own divisor", 0) == found.counts("stream", 0) == [5, 6, 1]
    assert found.counts("no count", 0) == [4, 4, 1]


def test_lightning_at_sites_of_two_sizes(workspace):
    """Two ranks lend to one. A stream's short steps come without warning."""
    one = {"kind": "lightning", "size": 3}
    trainings = {"plain": {**one, "settings": {"gradient_clip_val": 0.1}},
                 "ends after one": {**one, "stream": True},
                 "ends after two": {**one, "stream": True, "rows": 48},
                 "validates in steps": {**one, "settings": {"val_check_interval": 2}}}
    with lending(workspace, trainings, {"shares": [1, 9]}, ranks=(2, 1)) as world:
        found, wanted = world.printed(), world.oracle()
    for name in trainings:
        found.check_equals(wanted, name)
    assert found.counts("plain", 0) == [1, 1, 7]
    assert found.counts("ends after two", 2) == [1, 1, 4]
    assert found.counts("validates in steps", 0) == [2, 2, 5]


@pytest.mark.parametrize("kind", ["trainer", "lightning", "sft", "dpo"])
def test_fsdp_inside_each_site(workspace, kind):
    with lending(workspace, {"fsdp": {"kind": kind, "shards": 2}}, THREE_TO_ONE, (2, 2)) as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "fsdp")
    assert found.counts("fsdp", 0) == [6, 6, 2, 2]


@pytest.mark.parametrize("kind, shards", [("trainer", 2), ("lightning", 1)])
def test_fsdp_with_a_parameter_that_no_micro_batch_uses(workspace, kind, shards):
    trainings = {"fsdp": {"kind": kind, "shards": shards, "fault": "unused"}}
    with lending(workspace, trainings, {"shares": [7, 1]}, (shards, shards)) as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "fsdp")
    assert found.counts("fsdp", 0) == [7] * shards + [1] * shards


@pytest.mark.parametrize("options", [
    {"settings": {"bf16": True}}, {"kind": "lightning", "settings": {"precision": "bf16-mixed"}}],
    ids=["trainer", "lightning"])
def test_mixed_precision_and_a_codec(workspace, options):
    """The codec rounds each gradient to 8 bits, so the weights differ a little."""
    with lending(workspace, {"coarse": options}, THREE_TO_ONE, codec="bf16") as world:
        found, wanted = world.printed(), world.oracle()
    assert found.distance(wanted, "coarse") < 2e-3 and found.counts("coarse", 0) == [6, 2]


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_a_scaler_and_early_stops(workspace, kind):
    """`stop` has the steps and the further micro-batches after which the program ends."""
    trainings = {"fp16": {"kind": kind, "scaler": True, "steps": 12},
                 "after a step": {"kind": kind, "stop": [4, 0]},
                 "inside a step": {"kind": kind, "stop": [4, 2], "logs": ["loss"]},
                 "afterwards": {"kind": kind}}
    with lending(workspace, trainings, THREE_TO_ONE) as world:
        found, wanted = world.printed(), world.oracle()
    for name in "fp16", "after a step", "afterwards":
        found.check_equals(wanted, name)
        assert found.counts(name, 3) == [6, 2]
    assert found.logs["fp16"][0][-1] < 2 ** 21      # the scale, so a step has overflowed
    assert found.counts("after a step", 4) == [0, 0]
    assert found.distance(wanted, "inside a step") < 1e-6
    assert found.counts("inside a step", 4) == [2, 1]


def test_a_trainer_stops_before_its_lender_has_computed(workspace):
    """The borrower waits in DDP's first forward pass."""
    trainings = {"stopped": {"stop": [4, 2], "logs": ["loss"]}, "afterwards": {}}
    with lending(workspace, trainings, {"shares": [7, 1]}) as world:
        found, wanted = world.printed(), world.oracle()
    assert found.distance(wanted, "stopped") < 1e-6 and found.counts("stopped", 3) == [7, 1]
    found.check_equals(wanted, "afterwards")


def test_the_log_replaces_a_loss_that_is_not_finite(workspace):
    """A micro-batch without labels has the loss NaN, and no gradient."""
    with lending(workspace, {"blanks": {"blanks": True}}, THREE_TO_ONE) as world:
        world.printed().check_equals(world.oracle(), "blanks")


def test_a_trusted_version(workspace):
    lend = {**THREE_TO_ONE, "trust": ["transformers"]}
    with lending(workspace, {"newer": {"fault": "version"}}, lend) as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "newer")
    assert found.counts("newer", 0) == [6, 2]


def test_sft_and_dpo(workspace):
    trainings = {"sft": {"kind": "sft"}, "dpo": {"kind": "dpo"}}
    with lending(workspace, trainings, THREE_TO_ONE) as world:
        found, wanted = world.printed(), world.oracle()
    for name in trainings:
        found.check_equals(wanted, name)
        assert found.counts(name, 0) == [6, 2]
    assert world.kinds_of_lending() == {"lend/shares", "lend/metrics"}


def test_measured_shares_outlast_a_restart(workspace):
    """Site b is so slow that a busy machine cannot hide it. The save of step 8 has its shares."""
    trainings = {"slow": {"steps": 11, "rows": 200, "saves": 8, "kill": 9, "size": 2,
                          "sleeps_s": [0, 0.7]}}
    with lending(workspace, trainings, "auto") as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "slow")
    assert [found.counts("slow", step) for step in (4, 5, 9)] == [[2, 2], [3, 1], [3, 1]]


@pytest.mark.parametrize("options, ranks, text", [
    ({"fault": "counter"}, (1, 1), "a micro-batch changes `Net.calls`"),
    ({"fault": "global", "kind": "lightning", "size": 2}, (1, 1), "a micro-batch changes `seen`"),
    ({"fault": "buffer", "kind": "lightning"}, (1, 1), "a micro-batch changes `Net.shift`"),
    ({"fault": "beside", "kind": "lightning"}, (1, 1), "micro-batches changes `Module.largest`"),
    ({"fault": "weight"}, (1, 1), "a micro-batch changes `Embedding.weight`"),
    ({"fault": "schedule", "kind": "lightning"}, (1, 1), "a micro-batch changes `SGD.lr`"),
    ({"kind": "grpo"}, (1, 1), "GRPOTrainer has its own"),
    ({"fault": "version"}, (1, 1), "it has transformers 9.0, and lending is tested only with"),
    ({"fault": "version of trl", "kind": "sft"}, (1, 1), "it has trl 9.0, and lending is tested"),
    ({"fault": "turns", "shards": 1, "kind": "lightning"}, (1, 1), "only some micro-batches"),
    ({"fault": "turns", "shards": 2}, (2, 2), "only some micro-batches of a step use `other."),
    ({"fault": "replaced"}, (1, 1), "has replaced its Trainer's compute_loss"),
    ({"fault": "norm"}, (1, 1), "the running statistics of `module.norm`"),
    ({"kind": "own"}, (1, 1), "Own has its own compute_loss"),
    ({"fault": "call"}, (1, 1), "each micro-batch calls all_reduce with other ranks, at lending"),
    ({"fault": "call inside"}, (2, 2), "makes a call with other ranks of its site"),
    ({"fault": "call between"}, (1, 1), "so the sites would wait for each other"),
    ({"fault": "call between", "size": 2}, (1, 1), "barrier with other ranks between micro"),
    ({"fault": "leaves"}, (1, 1), "has left a step before that step's last micro-batch"),
    ({"fault": "outputs", "kind": "lightning"}, (1, 1), "on_train_batch_end reads `outputs`"),
    ({"kind": "lightning", "settings": {"max_time": "00:01:00:00"}}, (1, 1), "by a clock"),
    ({"settings": {"accelerator_config": {"gradient_accumulation_kwargs": {
        "sync_each_batch": True}}}}, (1, 1), "with sync_each_batch"),
    ({"fault": "manual", "kind": "lightning", "size": 1}, (1, 1), "manual optimization"),
    ({"shards": 2, "kind": "lightning"}, (1, 1), "FSDP shards the model across sites"),
], ids=lambda each: "-".join(map(str, each.values())) if isinstance(each, dict) else "")
def test_refusals(workspace, options, ranks, text):
    with lending(workspace, {"refused": options}, THREE_TO_ONE, ranks) as world:
        said = world.failed()
    assert "this program cannot lend micro-batches" in said and text in said
    assert harness.report(world.dir)["steps"] <= 1


def test_a_change_in_one_late_step_is_refused(workspace):
    trainings = {"rare": {"kind": "lightning", "steps": 9, "changes_at": 6}}
    with lending(workspace, trainings, THREE_TO_ONE) as world:
        assert "a micro-batch changes `seen`" in world.failed()


def test_deepspeed_is_refused(workspace):
    with lending(workspace, {"zero": {"fault": "deepspeed"}}, "auto", is_forked=False) as world:
        said = world.failed(DS_ACCELERATOR="cpu", PYTHONPATH=f"{sys.prefix}/deepspeed")
    assert "cannot lend micro-batches: it uses DeepSpeed" in said


def test_lending_without_a_gain_is_taken_back(workspace):
    trainings = {"heavy": {"steps": 11, "rows": 200, "size": 2, "sleeps_s": [0, 0.5],
                           "travel_s": 1.5}}
    with lending(workspace, trainings, "auto") as world:
        found, wanted = world.printed(), world.oracle()
    found.check_equals(wanted, "heavy")
    assert [found.counts("heavy", step) for step in (4, 5, 10)] == [[2, 2], [3, 1], [2, 2]]
    assert world.kinds_of_lending() == {"lend/shares", "lend/no-gain"}
    assert "again 2 at a, 2 at b" in world.notices("lend/no-gain")[0]


def test_programs_with_nothing_to_lend_get_a_notice(workspace):
    with lending(workspace / "plain", {"plain": {"kind": "plain"}}, "auto") as world:
        world.completed()
    assert ["no effect on this loop" in each for each in world.notices("lend/unused")] == [True]
    with lending(workspace / "one", {"one": {"size": 1}}, "auto") as world:
        world.completed()
    assert ["only one micro-batch" in each for each in world.notices("lend/unused")] == [True]


@pytest.mark.parametrize("options, text", [
    ({"sleeps_s": [0, 0.3]}, "With `sync.between.lend: auto`, the slower site would lend"),
    pytest.param({"sleeps_s": [0, 0.3], "kind": "lightning", "fault": "norm"},
                 "cannot lend micro-batches: each forward pass", marks=pytest.mark.full),
    pytest.param({"sleeps_s": [0, 0.6], "kind": "plain"}, "So would a Hugging Face Trainer",
                 marks=pytest.mark.full),
    ({}, None)], ids=["qualifies", "obstacle", "plain", "equal"])
def test_the_proposal(workspace, options, text):
    with lending(workspace, {"idle": {"size": 2, "steps": 13, **options}}, None) as world:
        assert world.printed().counts("idle", 12) in ([2, 2], [1, 1])
    assert world.kinds_of_lending() == ({"site_idles"} if text else set())
    for said in world.notices("site_idles"):
        assert said.startswith("site a idles") and text in said


@pytest.mark.parametrize("kind, more, ranks, between", [
    ("trainer", {"settings": {"max_grad_norm": 0}}, (2, 1), {}),
    ("lightning", {}, (1, 1), {"overlap": 2}),
    ("lightning", {"shards": 2}, (2, 2), {})], ids=["trainer", "overlap", "fsdp"])
def test_a_merge_weighs_the_sites_by_their_shares(workspace, kind, more, ranks, between):
    """With a constant gradient, only such merges add up to torchrun's steps.

    No step is short, and the training ends inside a round.
    """
    options = {"kind": kind, "linear": True, "steps": 11, "rows": 24 * sum(ranks), **more}
    with lending(workspace, {"local": options}, {"shares": [4, 1]}, ranks, mode="local", every=4,
                 growth=0, outer={"lr": 1, "momentum": 0}, **between) as world:
        found, wanted = world.printed(), world.oracle()
    assert found.distance(wanted, "local") < 1e-6
    assert found.counts("local", 0)[-1] <= 2


@pytest.mark.parametrize("options, wanted, text", [
    ({"dropout": 0.3}, "same", "sync.between.lend leaves the gradients as they are"),
    ({"fault": "hidden"}, "changed", "sync.between.lend changes the training")],
    ids=["dropout", "hidden state"])
def test_a_rehearsal_compares_the_gradients(workspace, options, wanted, text):
    trainings = {"rehearsed": {"size": 4, "steps": 40, "rows": 64, "saves": 2, **options}}
    with forks.python("transformers.trainer") as python:
        said = rehearsals.verdict(
            workspace, wanted, json.dumps(trainings, separators=(",", ":")),
            "sync.between.lend=auto", script="lending.py", resume="out/checkpoint-*",
            forking=None if forks.FULL else python)
    assert text in " ".join([said["summary"], *said["notes"]])


def test_local_steps_of_sft_with_a_kill(workspace):
    """The first rounds have one step, so with plain SGD lending changes nothing."""
    options = {"kind": "sft", "steps": 12, "saves": 4, "kill": 6, "settings": {"max_grad_norm": 0}}
    between = {"mode": "local", "outer": {"lr": 1, "momentum": 0}}
    with lending(workspace / "equal", {"sft": options}, None, **between) as world:
        wanted = world.printed()
    with lending(workspace / "lent", {"sft": options}, THREE_TO_ONE, **between) as world:
        found = world.printed()
    assert found.distance(wanted, "sft") < 1e-6 and found.counts("sft", 10) == [6, 2]
    assert len(harness.report(world.dir)["restarts"]) == 1
    assert "local-steps/calls" not in world.kinds()


def test_rounds_of_sft_and_dpo(workspace):
    """With so small a rate the gradient hardly changes, so a weighted merge hardly differs."""
    settings = {"max_grad_norm": 0, "learning_rate": 0.002, "lr_scheduler_type": "constant"}
    each = {"steps": 10, "rows": 240, "settings": settings, "logs": ["loss", "logps/chosen"]}
    trainings = {"sft": {"kind": "sft", **each}, "dpo": {"kind": "dpo", **each},
                 "control": {"kind": "dpo", "fault": "unweighted", **each}}
    between = {"mode": "local", "every": 4, "growth": 0, "outer": {"lr": 1, "momentum": 0}}
    with lending(workspace / "equal", trainings, None, (2, 1), **between) as world:
        wanted = world.printed()
    with lending(workspace / "lent", trainings, {"shares": [4, 1]}, (2, 1), **between) as world:
        found = world.printed()
    assert found.distance(wanted, "control") > 1e-4
    for name in "sft", "dpo":
        assert found.distance(wanted, name) < 1e-5 and found.counts(name, 9) == [5, 6, 1]
        assert all(found.logs[name][rank] == pytest.approx(logs, rel=1e-4)
                   for rank, logs in wanted.logs[name].items())
    assert "local-steps/tokens" in world.kinds() and "local-steps/calls" not in world.kinds()


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_a_restart_with_fewer_sites(workspace, kind):
    """The others keep their shares, and accumulate six micro-batches instead of four."""
    trainings = {"held": {"kind": kind, "saves": 99, "hold": 3, "elastic": True, "steps": 8}}
    with lending(workspace, trainings, {"shares": [4, 1, 2]}, (1, 1, 1), hub=True,
                 wait="1h") as world:
        run, joins = world.start(), [world.join(site) for site in "abc"]
        world.wait_for(lambda: len(list(workspace.glob("held-*"))) == 3)
        joins[0].terminate()
        world.ends(run)
        for each in joins:
            each.wait()
        found, wanted = world.read(), world.oracle()
    assert found.distance(wanted, "held") < 1e-6 and "batch_kept" in world.kinds()
    assert found.counts("held", 6) == [4, 8]


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_three_sites_at_a_hub_stop_and_resume(workspace, kind):
    """The hub has no share. Viaduct asks for the save. Lightning's first step then lends none."""
    trainings = {"held": {"kind": kind, "saves": 99, "hold": 3, "steps": 8}}
    with lending(workspace, trainings, {"shares": [4, 1, 2]}, (1, 1, 1), hub=True) as world:
        run, joins = world.start(), [world.join(site) for site in "abc"]
        world.wait_for(lambda: len(list(workspace.glob("held-*"))) == 3)
        assert world.viaduct("stop", world.dir).wait() == 0
        for each in run, *joins:
            each.wait()
        assert harness.report(world.dir)["steps"] == 4
        run, joins = world.start("--resume"), [world.join(site) for site in "abc"]
        world.ends(run)
        assert [each.wait() for each in joins] == [0, 0, 0]
        found, wanted = world.read(), world.oracle()
    assert found.distance(wanted, "held") < 1e-6
    assert found.counts("held", 3) == found.counts("held", 6) == [6, 2, 4]
