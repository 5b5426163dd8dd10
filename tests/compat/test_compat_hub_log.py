"""Version 5 of the decision log, which only a hub writes. No release has one, so it is stored."""
import contextlib
import json
import secrets
import sqlite3

import harness
from releases import TODAY


def test_a_hub_finds_its_checkpoint_in_a_stored_log(workspace):
    run = workspace / "run"
    for name in ("log", "state"):
        (run / name).mkdir(parents=True, mode=0o700)
    (run / "state/job").write_text(secrets.token_hex(8) + "\n")
    with contextlib.closing(sqlite3.connect(run / "log/decisions.db")) as log:
        log.executescript((harness.ROOT / "tests/fixtures/decisions-v5.sql").read_text())
    (workspace / "train.py").touch()
    sites = [{"name": "hub", "ranks": 0, "door": f"127.0.0.1:{harness.free_ports(1)[0]}"},
             {"name": "cluster", "via": "join"}, {"name": "cloud", "via": "join"}]
    (run / "spec.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "own", "parallel": "script", "sites": sites, "export": None,
        "worker": {"program": str(workspace / "train.py")}, "coordinator": {"door": "hub"}}))

    hub = TODAY.start("run", run / "spec.yaml", "--resume", "--dir", run, cwd=workspace)
    harness.wait_for(lambda: hub.poll() is not None or harness.events(run, "view"))
    harness.kill_all(run)
    hub.wait()
    assert [event["step"] for event in harness.events(run, "resumed")] == [2]
    assert "view 14, generation 3," in harness.events(run, "view")[0]["text"]
    assert not harness.events(run, "damaged")
