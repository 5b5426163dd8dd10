"""`viaduct plan --model` for an unchanged program, also as bench/gpu_estimate.py calls it."""
import json
import re
import runpy

import harness
import pytest

BENCH = runpy.run_path(str(harness.ROOT / "bench/gpu_estimate.py"))
PARAMETERS = BENCH["PARAMETERS"]
SERVERS = 16    # of the run that gave the published costs


@pytest.fixture
def plan(workspace):
    def plan(model, link, *words, sites=2, code=0):
        (workspace / "train.py").write_text("raise SystemExit('it was started')\n")
        (workspace / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "gpt", "parallel": "torchrun", "export": None,
            "worker": {"program": str(workspace / "train.py")},
            "coordinator": {"listen": "127.0.0.1:7000", "address": "127.0.0.1:7000"},
            "sites": [{"name": f"s{i}", "via": "join" if i else "local", "ranks": 8,
                       "ps_shards": 0 if i else SERVERS} for i in range(sites)]}))
        result = harness.viaduct(
            "plan", workspace / "job.yaml", "--model", PARAMETERS[model], "--link", link,
            "--shard", 1 if model == "1B" else 8, "--step-time", BENCH["ALONE_S"][model], *words)
        assert result.returncode == code, result.stderr
        return result.stdout + result.stderr
    return plan


# The seconds follow from the counted costs: one round trip plus the slowest stage of an exchange.
@pytest.mark.parametrize(("model", "case", "gbits", "added_s", "slowest"), [
    ("1B", "sync", 0.1, 434.8, "the link"), ("8B", "sync", 0.1, 2825, "the link"),
    ("1B", "sync", 10, 4.44, "the link"), ("8B", "sync", 10, 28.52, "the link"),
    ("1B", "sync", 100, 0.7701, "a rank"), ("8B", "sync", 100, 6.239, "a rank"),
    ("1B", "local", 0.1, 0.9288, "the link"), ("8B", "local", 0.1, 6.552, "the link"),
    ("1B", "local", 10, 0.03098, "the link"), ("8B", "local", 10, 0.06098, "the link"),
    ("1B", "local", 100, 0.03098, "a rank"), ("8B", "local", 100, 0.06098, "a rank")])
def test_it_predicts_the_published_estimates(model, case, gbits, added_s, slowest):
    found = BENCH["planned"](case, model, gbits * 1e9 / 8, 8)
    assert found["step_seconds_predicted"] - BENCH["ALONE_S"][model] == pytest.approx(added_s,
                                                                                      rel=0.01)
    assert (found["slowest_stage"], found["parallel"]) == (slowest, "torchrun")


@pytest.mark.parametrize(("link", "every"), [("10Gbit/s,25ms", 30), ("1Mbit/s", 200)])
def test_the_proposal_is_a_valid_setting_of_this_mode(plan, link, every):
    setting = re.search(r"use sync: (\{.*\}\})", plan("1B", link))[1]
    assert f"every: {every}, overlap: {every // 2}, codec: int4, outer: auto}}" in setting
    assert "keep sync.between" in plan("1B", link, f"sync={setting}")


@pytest.mark.parametrize(("codec", "size"), [("none", "6.6 GB"), ("bf16", "4.9 GB")])
def test_three_sites_divide_only_a_plain_sum(plan, codec, size):
    assert f"{size} each way" in plan("1B", "1Gbit/s", f"sync.between.codec={codec}", sites=3)


def test_what_it_cannot_predict_is_refused(plan):
    assert "no data of this run crosses" in plan("1B", "1Gbit/s", sites=1, code=2)
    assert "no --state" in plan("1B", "1Gbit/s", "--state", 4, code=2)
