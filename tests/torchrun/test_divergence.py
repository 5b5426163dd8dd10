"""Weights that become NaN are seen, marked and never resumed from in silence."""
import json
from pathlib import Path

import harness
import pytest
import torch
from torchrun.runs import World

from viaduct.torchrun import divergence

NAN = float("nan")


def turns_of(values, changes, had_nan=False, saves=()):
    """changes: by step, new values of the first parameter."""
    parameters = [torch.nn.Parameter(torch.tensor(each)) for each in values]
    optimizer, told = torch.optim.SGD(parameters, 0.1), [[]]
    weights = divergence.Weights(had_nan, lambda turns, _: told.append(list(turns)), int)
    weights.add_optimizer(optimizer)
    for step in range(50):
        if step in changes:
            parameters[0].data.fill_(changes[step])
        weights.look(step, has_saved=step in saves)
    return told[-1]


@pytest.mark.parametrize("step", [1, 16, 17])
def test_nan_is_seen_within_20_steps(step):
    ((seen, has_nan),) = turns_of([[1.0], [2.0]], {step: NAN})
    assert has_nan and step <= seen < step + 20


def test_the_step_of_a_save_is_checked_and_a_recovery_is_seen():
    assert turns_of([[1.0]], {3: NAN, 20: 1.0}, saves=[5]) == [(5, True), (32, False)]


def test_placeholders_and_large_numbers_are_no_divergence():
    assert not turns_of([[1.0], [NAN], [-float("inf")], []], {5: 3e38})
    assert turns_of([[1.0], [NAN], [2.0]], {}, had_nan=True) == [(0, True)]
    assert turns_of([[NAN], [NAN], [2.0]], {}) == [(0, True)]


def test_the_last_steps_of_a_function_are_checked():
    def main():
        model = torch.nn.Linear(1, 1)
        weights.add_optimizer(optimizer := torch.optim.SGD(model.parameters(), 0.1))
        weights.look(0)
        optimizer.param_groups[0]["params"][0].data.fill_(NAN)

    torch.optim.SGD([torch.ones(1)], 0.1)   # the first one stays in the frames of an import
    told = []
    weights = divergence.Weights(False, lambda turns, _: told.extend(turns), lambda: 3)
    main()
    assert told == [(3, True)]


def test_the_weights_of_a_program_without_an_optimizer():
    weight, bias = torch.ones(2, requires_grad=True), torch.ones(2, requires_grad=True)
    found = divergence.leaves_of([(weight * weight + bias + torch.ones(2)).sum()])
    assert sorted(map(id, found)) == sorted([id(weight), id(bias)])


def test_a_run_that_diverges_keeps_a_way_back(workspace, forked):
    def states():
        rows = json.loads(harness.viaduct("ckpt", "ls", world.dir, "--json").stdout)
        return {row["step"]: "NaN" * row.get("nan", 0) + "kept" * row.get("kept", 0)
                for row in rows if row["site"] == "b"}

    def status():
        return harness.viaduct("status", world.dir).stdout

    world = World(workspace, Path(__file__).parent / "scripts/diverges.py", workspace, saves="out",
                  resume_args=["out/save-*.pt"], checkpoint={"keep": 1})
    for name in "broken", "hold-22", "hold-45":
        (workspace / name).touch()
    run = world.start()
    world.wait_for(lambda: (world.dir / "ckpt/b/step-00000020").exists())
    assert not world.notices()
    (workspace / "hold-22").unlink()
    world.wait_for(lambda: (world.dir / "ckpt/b/step-00000040").exists())
    world.wait_for(lambda: "weights NaN since step 30 or earlier" in status())
    run.terminate()
    world.ends(run, 143, "stopped")
    (notice,) = world.notices("weights_not_finite")
    assert "after step 30" in notice and states() == {20: "kept", 40: "NaN"}
    assert "NaN" in status()
    for said in world.terminal(), status():
        assert said.partition("resume with: ")[2].splitlines()[0].endswith(" --from 20")

    for name in "broken", "hold-45":
        (workspace / name).unlink()
    world.completed("--resume")
    assert "out/save-40.pt, whose weights have NaN" in world.notices("weights_not_finite")[-1]
    assert "`--from 20`" in world.notices("weights_not_finite")[-1]
    assert states() == {20: "kept", 60: "NaN"}
    world.completed("--resume", "--from", "20")
    assert states() == {20: "kept", 60: ""} and "NaN" not in status()
    assert "nan" not in world.output("a").splitlines()[-1]
    assert len(world.notices("weights_not_finite")) == 2


@pytest.mark.full
def test_a_hub_does_not_advise_a_resume_from_nan(workspace):
    world = World(workspace, Path(__file__).parent / "scripts/diverges.py", workspace, saves="out",
                  resume_args=["out/save-*.pt"], ranks=(1,), hub=True)
    for name in "broken", "hold-45":
        (workspace / name).touch()
    run, _ = world.start(), world.join("a")
    world.wait_for(lambda: (harness.report(world.dir).get("checkpoint") or {}).get("step") == 40)
    run.terminate()
    world.ends(run, 143, "stopped")
    assert " --from STEP\n" in world.terminal()
