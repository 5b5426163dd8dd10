"""Shards, a stream and a map-style data set in a real run of two sites."""
import json

import own_runs

SCRIPT = own_runs.HERE / "stream_script.py"


def weights(folder, *kills):
    own_runs.completed(own_runs.write_spec(folder, SCRIPT, folder, *kills))
    assert all((folder / kill).exists() for kill in kills)
    first, second = (json.loads((folder / f"{site}.json").read_text()) for site in "ab")
    assert first == second
    return first


def test_each_row_counts_once_and_kills_change_no_bit(program, workspace, forked):
    calm = weights(workspace / "calm")
    assert calm[0] == [4] * 80
    # While the readers share a shard, in the last batch, right after an exchange, in a stream.
    assert weights(workspace / "killed", "a:0:5", "b:0:9", "a:1:0", "b:2:4") == calm


def test_rows_of_a_site_that_leaves_and_returns_count_once(program, workspace, forked):
    (workspace / "away").touch()
    report = own_runs.completed(own_runs.write_spec(workspace, SCRIPT, workspace, "b:0:1",
                                                    sync={"between": {"wait": "1s"}}))
    assert "global_batch_changed" in [notice["kind"] for notice in report["notices"]]
    assert json.loads((workspace / "a.json").read_text())[0] == [4] * 80
