"""Where a script's time goes, from its ranks to all that shows it."""
import json
import re

import harness
from loop import own_runs


def test_given_times_reach_the_reports_the_metrics_and_top(forked, workspace):
    spec = own_runs.write_spec(workspace, own_runs.HERE / "timed_script.py",
                               coordinator={"metrics": "127.0.0.1:0"})
    report, run = own_runs.completed(spec), workspace / "run"
    steps = report["step_seconds"].pop("steps")
    assert 64 <= steps < 100
    assert report["step_seconds"] == {"compute": 50, "sums": 6, "seals": 4, "link": 30,
                                      "waiting_for": {"b": 10}}
    (text,) = (each["text"] for each in report["notices"] if each["kind"] == "overhead")
    assert re.search("about 40 % .* the link alone took 30 %.*sync.between.codec", text)
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    assert {(each["compute_seconds"], each["between_max_seconds"], each["data_seconds"])
            for each in lines if each["compute_seconds"]} == {(50, 50, None)}
    scraped = (run / "metrics.prom").read_text()
    for sample, seconds in (('site_awaited_seconds_total.*site="b"', 10),
                            ('step_part_seconds_total.*part="checkpoint"', 4)):
        assert float(re.search(sample + "} (.*)", scraped)[1]) == seconds * steps
    assert re.search(r"waiting for b .* 10\.0 s +10 %", harness.viaduct("top", run).stdout)
    assert '"waiting_for":{"b":10}' in (run / "report.html").read_text()
