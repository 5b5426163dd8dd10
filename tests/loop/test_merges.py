"""Sites begin equal. With local steps, a merge lasts and covers all, or the user is told."""
import harness
import pytest
import torch
from loop import own_runs

LOCAL = {"mode": "local", "every": 4, "growth": 0}
CONSTANTS = ("table", "flags", "order", "exact")


def spec_of(folder, *words, ranks=(1, 1), **between):
    return own_runs.write_spec(folder, own_runs.HERE / "merge_job.py", folder, *words, ranks=ranks,
                               sync={"between": {**LOCAL, **between}})


def results(folder):
    return [torch.load(path) for path in sorted(folder.glob("[ab]?.pt"))]


def notices(report):
    return {each["kind"]: each["text"] for each in report.get("notices") or []}


def assert_same(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


def assert_merged(ranks, tolerance=0.1):
    first = ranks[0]
    for other in ranks[1:]:
        assert_same(other["left"], first["left"])
        for name in first["looped"].keys() - {"outside.weight", "outside.bias"}:
            assert torch.equal(other["looped"][name], first["looped"][name]), name
        assert not torch.equal(other["my"]["counts"], first["my"]["counts"])
    # With master weights, bf16 goes the way of fp32.
    wanted = first["left"]["plain.weight"]
    way = (wanted - first["joined"]["plain.weight"]).norm()
    for name in ("inner.weight", "outer.weight"):
        assert (first["left"][name] - wanted).norm() < tolerance * way, name


def assert_begun_equal(ranks):
    assert torch.equal(ranks[0]["joined"]["table"], ranks[0]["made"])
    assert not torch.equal(ranks[-1]["made"], ranks[0]["made"])
    for other in ranks[1:]:
        assert_same(other["joined"], ranks[0]["joined"])


def assert_averages_are_the_mean(ranks):
    wanted = sum(each["unmerged"] for each in ranks) / len(ranks)
    for name in ("average.weight", 0):
        torch.testing.assert_close(ranks[0]["left"][name], wanted)


def test_all_that_follows_the_weights_is_merged_and_a_kill_changes_no_bit(workspace, forked):
    words = "rewind", "few"
    assert notices(own_runs.completed(spec_of(workspace / "calm", *words, ranks=(2, 1)))) == {}
    calm = results(workspace / "calm")
    assert_begun_equal(calm)
    assert_merged(calm)
    assert_same(calm[0]["rewound"], calm[0]["joined"]["ahead.weight"])
    assert_averages_are_the_mean(calm)
    for each in calm:
        torch.testing.assert_close(each["few"],
                                   [calm[0]["unmerged"], calm[0]["left"]["average.weight"]])
    own_runs.completed(spec_of(workspace, *words, "kill:4", "kill:10", ranks=(2, 1)))
    assert (workspace / "kill:10").exists()
    assert_begun_equal(results(workspace))
    assert_same(results(workspace)[-1]["left"], calm[0]["left"])
    assert_same(results(workspace)[-1]["few"], calm[0]["few"])


@pytest.mark.parametrize(("codec", "tolerance"), [
    ({"codec": "int8"}, 0.1),
    pytest.param({"codec": "top-k", "density": 0.25}, 0.4, marks=pytest.mark.full)])
def test_shards_of_two_meshes_with_overlap(workspace, forked, codec, tolerance):
    report = own_runs.completed(spec_of(workspace, "fsdp", ranks=(2, 1), overlap=2, **codec))
    assert notices(report).keys() <= {"changes_not_sent", "collective_spans_site", "buffers_differ"}
    assert "'state/average/uneven'" in notices(report)["buffers_differ"]
    assert_begun_equal(results(workspace))
    assert_merged(results(workspace), tolerance)
    assert_averages_are_the_mean(results(workspace))


def test_a_late_site_has_the_constants_at_its_join_and_a_constraint_is_named(workspace, forked):
    told = notices(own_runs.completed(spec_of(workspace, "forget:2", "clamp")))
    first, late = results(workspace)
    assert "global_batch_changed" in told
    assert_same(*({name: each["joined"][name] for name in CONSTANTS} for each in (late, first)))
    assert_same(late["left"], first["left"])
    assert "'plain.weight'" in told["changed_outside_optimizer"]
    assert "'state/my/mask'" in told["state_not_merged"]
    assert "ahead.weight/own'" in told["state_crosses"]


def test_an_undone_merge_is_named_and_a_nan_stays_at_its_site(workspace, forked):
    text = notices(own_runs.completed(spec_of(workspace, "hidden", "nan"),
                                      "accept=[merge_undone]"))["site_failed"]
    assert "'ahead.bias' is NaN or infinite at site b" in text
    assert "cannot take it out of 'state/optimizers/" in text
    assert results(workspace)[0]["left"]["ahead.bias"].isfinite().all()
    assert "'inner.weight'" in notices(harness.report(workspace / "run"))["merge_undone"]


def test_each_site_keeps_its_snapshots_beside_merged_averages(workspace, forked):
    for folder, kills in (workspace / "calm", ()), (workspace, ("3", "7", "25")):
        told = notices(own_runs.completed(own_runs.write_spec(
            folder, own_runs.HERE / "snapshot_job.py", folder, *kills, ranks=(1, 1),
            sync={"between": LOCAL}, checkpoint={"ram_every": 1})))
        a, b = results(folder)
        assert [name for name in a["means"] if a["means"][name] != b["means"][name]] == []
        for each in a, b:
            assert len(each["kept"]) == 11
            assert [name for name, kept in each["kept"].items()
                    if kept != each["wanted"][name]] == []
        assert "of other weights at each site" in told["state_not_merged"]
        assert "'state/target'" in told["snapshot_merged"]
    assert (workspace / "25").exists()
    assert results(workspace) == results(workspace / "calm")
