"""`viaduct plan --model` for an unchanged program, against the model of bench/gpu_estimate.py."""
import json
import re
import runpy

import harness
import pytest

BENCH = runpy.run_path(str(harness.ROOT / "bench/gpu_estimate.py"))
PARAMETERS = {"1B": 1_235_814_400, "8B": 8_030_261_248}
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
        return json.loads(result.stdout) if "--json" in words else result.stdout + result.stderr
    return plan


def published_costs(model, case):
    row = re.search(rf"^\| `{case} {model}` \|(.*)\|$",
                    (harness.ROOT / "bench/README.md").read_text(), re.M)
    return BENCH["Costs"](*map(float, row[1].split("|")))


@pytest.mark.parametrize("model", PARAMETERS)
@pytest.mark.parametrize("case", ["sync", "local"])
@pytest.mark.parametrize("gbits", [0.1, 10, 100])
def test_it_predicts_what_the_benchmark_estimates(plan, model, case, gbits):
    between, alone_s = BENCH["CASES"][case][1], BENCH["ALONE_S"][model]
    step_s, slowest = BENCH["program_step_s"](published_costs(model, case), between, alone_s,
                                              gbits * 1e9 / 8, 1.1)
    found = plan(model, f"{gbits}Gbit/s,25ms", "--json", f"sync.between={json.dumps(between)}")
    assert found["step_seconds_predicted"] - alone_s == pytest.approx(step_s - alone_s, rel=0.01)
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
