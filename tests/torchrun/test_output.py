"""`viaduct logs` at the coordinator, and after a login, has the output of joined sites."""
import json
import os
import re
import signal
import subprocess
import time

import harness
import pytest
from compat import releases
from torchrun.runs import World
from torchrun.test_life import Living

SECRET, OWN_SECRET = "hf_runs0wnsecretvalue", "sk-sites0wnsecretvalue"


def logs(folder, *words, code=0):
    result = harness.viaduct("logs", folder, *words)
    assert result.returncode == code, result.stderr
    return result


def lines(folder, who, *words):
    found = logs(folder, "--json", "--who", *who.split(), *words).stdout.splitlines()
    return [json.loads(line)["message"] for line in found]


def stored(world):
    return b"".join(path.read_bytes() for path in world.dir.rglob("*") if path.is_file()
                    and path.parent.name == "log").decode(errors="replace")


def log_in(world):
    token = harness.viaduct("grant", world.dir, "--user", "ana", "--role", "viewer").stdout.strip()
    result = harness.viaduct("login", "--token", token, "--dir", world.folder / "ana")
    assert result.returncode == 0, result.stderr
    return world.folder / "ana"


def test_a_hub_has_each_line_once_and_only_with_consent(workspace):
    world = Living(workspace, [3, 8, 12], hub=True, worker={"env": {"HF_TOKEN": SECRET}})
    world.order(2, 0, "print('keys', os.environ['HF_TOKEN'], os.environ['MY_API_KEY'])")
    world.order(2, 1, "print('private words')")
    world.order(4, 0, "[print('line', i) for i in range(2000)]")
    world.order(20, 1, "print('without an end', end='')")
    run, first = world.start(), world.join("a", MY_API_KEY=OWN_SECRET)
    second = world.join("b", "--logs", "keep")
    world.at(3, 0)
    world.wait_for(lambda: any("keys [HF_TOKEN]" in line for line in lines(world.dir, "a")))
    assert "site a sends its ranks' output to the coordinator" in world.terminal()
    assert logs(world.dir, "--who", "a").stderr == ""
    for words in (), ("--who", "b"), ("--who", "b/0"):
        assert "site b keeps its output on its own machine, because it has joined with --logs " \
            "keep" in logs(world.dir, *words).stderr
    assert "only the logs of site b" in logs(workspace / "join-b", "--who", "a").stderr

    ana = log_in(world)
    assert "named 'bb'; its sites" in logs(ana, "--who", "bb", code=4).stderr
    assert "--logs keep" in logs(ana, "--who", "b").stderr
    world.release(3)
    world.at(8, 0)
    world.wait_for(lambda: "line 1999" in lines(ana, "worker a/0"))
    os.kill(world.pid("coordinator"), signal.SIGKILL)
    world.copied(5)
    world.wait_for(lambda: harness.events(world.dir, "restarted"))
    second.terminate()
    assert second.wait() == 0, world.story()
    second = world.join("b", "--logs", "send")
    world.release(8)
    world.at(12, 1)
    with (workspace / "followed").open("w") as out:
        follower = subprocess.Popen([harness.PROGRAM, "logs", ana, "-f"], stdout=out, stderr=out,
                                    env=harness.environment())
    world.wait_for(lambda: "start 1: rank 1" in (workspace / "followed").read_text())
    world.release(12)
    world.ends(run)
    assert [each.wait() for each in (first, second, follower)] == [0, 0, 0], world.story()

    assert lines(world.dir, "worker a/0") == [
        line for line in world.output("a").splitlines() if not line.startswith("viaduct: worker")]
    assert lines(world.dir, "b") == ["start 1: rank 1 of 2 after step 5", "without an endtotal 630"]
    assert re.search(r"total 630\n(.*\n)*.*has ended: completed\n$",
                     (workspace / "followed").read_text())
    assert not re.search(f"{SECRET}|{OWN_SECRET}|private words", stored(world))


def test_the_traceback_after_a_flood_outlasts_its_machine(workspace):
    world = Living(workspace, hub=True, ranks=(2,), saves=None, resume_args=None)
    world.order(2, 1, "print(('x' * 99 + '\\n') * 100_000); raise KeyError('no such column')")
    run, join = world.start(), world.join("a")
    world.ends(run, 3, "failed")
    world.lose("a", join)
    errors = lines(world.dir, "a/1", "--level", "error")
    assert "Traceback (most recent call last):" in errors and "KeyError: 'no such column'" in errors
    assert re.search(r"\[\d{7,} bytes of output are left out here", stored(world))


def sites_of_one_line(workspace, **more):
    program = workspace / "hello.sh"
    program.write_text('#!/bin/sh\necho "hello from $VIADUCT_SITE"\n')
    program.chmod(0o755)
    return World(workspace, program, hub=True, **more)


def test_an_encrypted_run_gets_output_only_from_sites_that_agree(workspace):
    subprocess.run(["age-keygen", "-o", workspace / "key"], check=True, capture_output=True)
    world = sites_of_one_line(workspace, encryption={"key": str(workspace / "key")})
    run, joins = world.start(), [world.join("a"), world.join("b", "--logs", "send")]
    world.ends(run)
    assert [each.wait() for each in joins] == [0, 0], world.story()
    assert lines(world.dir, "b") == ["hello from b"] and "hello from a" not in stored(world)
    assert "hello from b" in (world.dir / "report.html").read_text()
    assert "because the run is encrypted" in logs(world.dir, "--who", "a").stderr

    for who, words in (("c", "named 'c'"), ("a/1", "sites and ranks are hub, a/0, b/0"),
                       ("worker hub/0", "no site, role or process"), ("wroker", "'worker'?")):
        assert words in logs(world.dir, "--who", who, code=4).stderr
        assert words in logs(world.dir, "--who", who, "-f", code=4).stderr
    assert "Viaduct's own processes" in logs(world.dir, "--who", "agent b").stderr
    assert "at this --level" in logs(world.dir, "--who", "b", "--level", "error").stderr
    assert "has no lines so far" in logs(world.dir, "--who", "uploader").stderr
    for number, text in (4, "[rank1]: Traceback (most recent call last):"), (3, "third"):
        (world.dir / f"log/joined-b-0.{number:08}.txt").write_text(
            f"2099-01-01T00:00:00.000Z {text}\n")
    assert "older output of worker b/0 is only at its site" in logs(world.dir).stderr
    assert lines(world.dir, "b")[1:] == ["third", *lines(world.dir, "b", "--level", "error")]
    refused = harness.viaduct("join", "--dir", workspace / "join-a", "--logs", "no")
    assert refused.returncode == 2 and "send or keep" in refused.stderr


@pytest.mark.full
def test_a_flood_at_one_node_stays_below_the_rate_and_hides_no_other_rank(workspace):
    door = f"127.0.0.1:{harness.free_ports(1)[0]}"
    world = Living(workspace, [3], hub=True, saves=None, resume_args=None, sites=[
        {"name": "hub", "ranks": 0, "door": door},
        {"name": "a", "via": "join", "nodes": 2, "ranks": 4, "threads": 1}])
    world.order(3, 0, "while (GATES / 'hold-3').exists(): print('x' * 999); time.sleep(0.001)")
    for rank in 1, 3:
        world.order(3, rank, "time.sleep(10); print('a quiet rank')")
    began_s = time.monotonic()
    run, joins = world.start(), [world.join("a", "--node", node) for node in (0, 1)]
    world.wait_for(lambda: lines(world.dir, "a").count("a quiet rank") == 2)
    sent_bytes = sum(path.stat().st_size for path in world.dir.glob("log/joined-*.txt"))
    assert 0 < sent_bytes < 32768 * (time.monotonic() - began_s + 4) < len(world.output("a"))
    world.release(3)
    world.ends(run)
    assert [each.wait() for each in joins] == [0, 0], world.story()
    assert lines(world.dir, "a").count("total 2100") == 4


@pytest.mark.full
def test_a_site_that_joined_with_an_earlier_release_must_agree(workspace, monkeypatch):
    old = releases.release("38840142")
    world = Living(workspace, [3], hub=True)
    with monkeypatch.context() as patch:
        patch.setattr(harness, "PROGRAM", str(old.program))
        run, join = world.start(), world.join("a")
        world.wait_for(lambda: list(workspace.glob("join-a/log/agent*")))
        harness.kill_together({run.pid, join.pid, *harness.below(workspace)})
        run.wait(), join.wait()
    run = world.start("--resume")
    joins = [world.join("a"), world.join("b")]
    world.wait_for(lambda: lines(world.dir, "b") and "rank 0 of 2" in world.output("a"))
    world.release(3)
    world.ends(run)
    assert [each.wait() for each in joins] == [0, 0], world.story()
    assert "site a keeps its ranks' output here, because it first joined" in world.terminal()
    assert "has not agreed" in logs(world.dir, "--who", "a").stderr and not lines(world.dir, "a")
