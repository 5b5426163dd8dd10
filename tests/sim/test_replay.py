"""The Python code decides as the simulator's model of it does, on each input that the model met."""
from __future__ import annotations

import inspect
import itertools
import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest

from viaduct.common.checkpoint import restore
from viaduct.loop.checkpoint import restart_policy
from viaduct.loop.stepping import boundary
from viaduct.loop.sync.notes import MEET
from viaduct.loop.sync.sites import drift, health_policy

HERE = Path(__file__).resolve().parent
SIM = HERE.parents[1] / "build/release/tests/sim/sim"
SEEDS = {"script": 300, "hub": 100, "takeover": 150, "store": 150, "local": 100}
MODULE_OF = {"boundary": boundary, "reason_to_wait": restore, "strikes": health_policy,
             "winner": drift} | dict.fromkeys(
    ["agenda", "offered", "reaches", "slot_to_resume", "committed_slot", "slot_to_save"],
    restart_policy)
DRIFTED_NORMS = 1.0, 1.01, 2.0      # by enum drift

# Wrong versions of the Python code. They show that the seeds reach each of these conditions.
MUTATIONS = {restart_policy: [
    ("version - 1 and took_part", "version - 1"),
    ("while first_round in journal", "if first_round in journal"),
    ('label["generation"] == generation and ', ""),
    (' and not label["final"]', ""),
    ("max(usable)", "min(usable)"),
    ("< (generation, version)]", "<= (generation, version)]"),
    (">= max(step, 1)", ">= 1"),
    ("< (generation, version)\n", "<= (generation, version)\n"),
    (" and not leaves", ""),
    ("0 < first <= newest[0]", "0 < first"),
    ("    if running:", "    if False:"),
    ('.get("after", ())', '.get("none", ())'),
    ("key[:2] < keys[0][:2]", "key < keys[0]"),
    ("key >= oldest and ", ""),
    (' or "drained" in notes[site]', ""),
    ("chosen not in held[site]", "False"),
    ("max(whole or members", "max(members"),
    ("max(whole or members", "min(whole or members"),
    ("(chosen and chosen[2])", "chosen"),
    ("lambda key: (key[2], key)", "lambda key: key"),
    ("first <= k[0] and ", ""),
    ("{site, *names}", "{site}"),
    ("len(ready) == len(notes), None", "bool(ready), None"),
    ("for site in ready if", "for site in ready[::-1] if"),
    ('"hashes" not in note', "True"),
], health_policy: [
    ("self.strikes + another_has_passed", "self.strikes + 1"),
    ("self.strikes + 1 >= MOST_STRIKES", "self.strikes >= MOST_STRIKES"),
], drift: [
    ("> len(digests)),", ">= len(digests)),"),
    ("(-1.0, NEAR, FAR)", "(-1.0, NEAR)"),
], restore: [
    ("chosen[2] < saved_step", "False"),
    ("held[2] < saved_step", "held[2] <= saved_step"),
], boundary: [
    (" and facts.compared_step < facts.step", ""),
    ("if facts.restored and ", "if facts.first and "),
    ("facts.first or ", ""),
    ("sealed_step >= facts.pace", "sealed_step == facts.pace"),
    ("[Action.SEAL, *uses]", "[*uses, Action.SEAL]"),
    ("every > facts.saved_step", "every >= facts.saved_step"),
]}


class Decision(NamedTuple):
    function: str
    arguments: list[Any]
    result: Any
    run: str        # the simulator's arguments that repeat it


def campaigns() -> list[tuple[str, str, str]]:
    """Kind, first seed and number of seeds."""
    rows = [line.split() for line in (HERE / "seeds.txt").read_text().splitlines()]
    return [*((row[0], row[2], "1") for row in rows if row[0] in SEEDS),
            *((kind, "1", str(count)) for kind, count in SEEDS.items())]


@pytest.fixture(scope="module")
def decisions(tmp_path_factory: pytest.TempPathFactory) -> list[Decision]:
    path = tmp_path_factory.mktemp("sim") / "decisions.jsonl"
    distinct = {}
    for kind, seed, count in campaigns():
        subprocess.run([SIM, f"--{kind}", "--from", seed, "--seeds", count, "--decisions", path],
                       check=True)
        for line in path.read_text().splitlines():
            function, arguments, result = json.loads(line)
            if function == "seed":
                run = f"--{kind} --seeds 1 --from {result}"
            else:
                distinct[line] = Decision(function, arguments, result, run)
    return list(distinct.values())


def note_of(policy: ModuleType, model: Mapping[str, Any]) -> dict[str, object]:
    """As state_sync.py writes it."""
    first = model["generation"] - model["generation"] % restart_policy.LEADER_SPAN
    return {"kind": MEET if model["meets"] else "average",
            "running": model["running"], "ready": model["ready"],
            "holds": [policy.offer(label) for label in model["holds"]],
            "after": [label["after"] for label in model["holds"] if label["after"]],
            **{key: model[key] for key in ("hashes", "base", "drained") if model[key]},
            **({"inherits": [1, first]} if first else {})}


def as_json(value: object) -> object:
    return json.loads(json.dumps(value))


def actions_of(module: ModuleType, given: Mapping[str, int]) -> list[str]:
    """The model has no rounds of local steps, no timer, and compares only for a checkpoint."""
    facts = module.Facts(**{**dict.fromkeys(module.Facts._fields, False), **given})
    done: list[boundary.Action] = []
    for stage in module.STAGES:
        done += stage(facts, done)
    return [action.name for action in done]


def agrees(module: ModuleType, decision: Decision) -> bool:
    function, arguments, expected, _ = decision
    result: object
    if function == "agenda":
        notes = {site: note_of(module, model) for site, model in arguments[0].items()}
        agenda = module.agenda(as_json(notes))
        result = agenda and [agenda.chosen, agenda.over, agenda.donor]
    elif function == "boundary":
        result = actions_of(module, *arguments)
        expected = list(itertools.compress(["COMPARE", "SEAL", "SAVE", "MEET"], expected))
    elif function == "strikes":
        record = module.Record(strikes=arguments[0])
        record.note_merge(*arguments[1:])
        result = record.strikes, record.is_last_strike
    elif function == "winner":
        result = int(module.winner({str(site): {"weight": (str(size), DRIFTED_NORMS[size])}
                                    for site, size in enumerate(arguments) if size >= 0}) or -1)
    elif function == "reason_to_wait":
        failed, is_empty, chosen, held, saved_step = arguments
        answer = module.Answer(is_empty=is_empty, error="no answer" if failed else "")
        result = bool(module.reason_to_wait(answer, tuple(chosen), tuple(held), saved_step))
    else:
        result = getattr(module, function)(*arguments)
    return bool(as_json(result) == expected)


def test_python_decides_as_the_model(decisions: list[Decision]) -> None:
    assert {decision.function for decision in decisions} == set(MODULE_OF)
    for decision in decisions:
        assert agrees(MODULE_OF[decision.function], decision), str(decision)


@pytest.mark.parametrize(("module", "right", "wrong"), [
    (module, *pair) for module, pairs in MUTATIONS.items() for pair in pairs])
def test_wrong_code_is_noticed(decisions: list[Decision], module: ModuleType, right: str,
                               wrong: str) -> None:
    source = inspect.getsource(module)
    assert right in source, f"{module.__name__} has changed: adapt this mutation"
    mutant = ModuleType(module.__name__)
    mutant.__package__ = module.__package__
    exec(source.replace(right, wrong, 1), vars(mutant))
    assert not all(agrees(mutant, decision) for decision in decisions
                   if MODULE_OF[decision.function] is module)
