"""The comparison of `viaduct rehearse` with plain torchrun, for each way to train."""
import pytest
from loop.rehearsals import against_torchrun

LOCAL_STEPS = {"sync": {"between": {"mode": "local", "every": 4, "growth": 0, "codec": "top-k"}}}
HUB = {"coordinator": {"door": "hub"}, "sync": {"between": {"codec": "int8"}},
       "sites": [{"name": "hub", "ranks": 0, "door": "127.0.0.1:7070"},
                 {"name": "a", "via": "join"}, {"name": "b", "via": "join"}]}


def first_difference(said):
    found = said["torchrun"].get("difference")
    assert found, said
    return found["step"], found["name"]


@pytest.mark.parametrize(("words", "ranks", "top"), [
    ("", (2, 1), LOCAL_STEPS), ("bf16 compiled", (1, 1), HUB), ("fsdp", (2, 2), {}),
    ("tensor", (2, 2), {})], ids=["unequal", "hub", "fsdp", "tensor"])
def test_a_right_script_gets_no_alarm(workspace, words, ranks, top):
    said = against_torchrun(workspace, "ported_script.py", words, ranks, steps=16, **top)
    assert (said["torchrun"], said["notes"]) == (
        {"verdict": "same", "steps": 16, "ranks": sum(ranks)}, [])


@pytest.mark.parametrize(("words", "wanted"), [
    ("rate", (1, "lr of AdamW, group 1")), ("rate by_hand", (2, "the weight module.0.weight"))])
def test_a_rate_by_the_size_of_one_site(workspace, words, wanted):
    assert first_difference(against_torchrun(workspace, "ported_script.py", words)) == wanted


def test_a_short_port_is_found(workspace):
    said = against_torchrun(workspace, "ported_script.py", "passes bf16")["torchrun"]
    assert said["difference"] == {"step": 1, "rank": "a/0", "kind": "setting", "found": "4",
                                  "name": "the number of backward passes", "torchrun": "2"}
    assert "`parallel: torchrun`" in said["way_out"]
    assert '"coarse": true' in next(workspace.glob("*/torchrun/0.sites")).read_text()


def test_a_mesh_that_fits_one_site_only_is_not_blamed(workspace):
    said = against_torchrun(workspace, "ported_script.py", "tensor fixed", (2, 2))["torchrun"]
    assert (said["verdict"], "the script fails: " in said["why"]) == ("unknown", True), said


def test_a_trainer(frameworks, workspace):
    said = against_torchrun(workspace, "ported_framework.py", "trainer gather",
                            accept=["loss_spans_site"])
    assert first_difference(said) == (1, "the loss")
    assert ["all_gather at ported_framework.py:32" in note
            for note in said["notes"]].count(True) == 1, said


@pytest.mark.parametrize(("words", "ranks", "wanted"), [
    ("trainer", (2, 1), "same"), ("lightning", (1, 1), "same"), ("accelerate", (2, 1), "same"),
    ("accelerate noisy", (1, 1), "unknown")])
def test_a_right_script_of_a_framework_gets_no_alarm(frameworks, workspace, words, ranks, wanted):
    said = against_torchrun(workspace, "ported_framework.py", words, ranks, steps=4)
    assert said["torchrun"]["verdict"] == wanted, said
    assert [note for note in said["notes"] if "one site" in note] == []
