"""A script that joins as soon as the token exists may be there before the coordinator listens."""
import signal
import socket
import subprocess

from harness import PROGRAM, environment, free_ports, step_of, tiny_spec, wait_for


def stopped_run(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    sites = [{"name": "home", "via": "local", "ranks": 1}, {"name": "edge", "via": "join"}]
    job = tiny_spec(tmp_path, train={"steps": 10**6, "batch": 32, "lanes": 4}, sites=sites,
                    export=None, coordinator={"listen": address, "address": address})
    token = tmp_path / "run/state/tokens/edge.token"
    run = subprocess.Popen([PROGRAM, "run", job, "--dir", tmp_path / "run"], env=environment())
    try:
        wait_for(lambda: step_of(tmp_path / "run"))      # else a resume has new tokens
    finally:
        run.send_signal(signal.SIGINT)
        run.wait(60)
    return job, token


def test_join_dials_again(tmp_path):
    _, token = stopped_run(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as door:
        door.settimeout(60)
        join = subprocess.Popen([PROGRAM, "join", f"127.0.0.1:{door.getsockname()[1]}", "--site",
                                 "edge", "--token", token, "--dir", tmp_path / "edge"],
                                env=environment(), stderr=subprocess.PIPE, text=True)
        for _ in range(2):
            door.accept()[0].close()
    assert "no coordinator answers" in join.communicate(timeout=60)[1]
    assert join.returncode == 75


def test_a_first_join_keeps_the_patience_that_it_is_given(tmp_path):
    job, token = stopped_run(tmp_path)
    started = [subprocess.Popen(
        [PROGRAM, "join", "--token", token, "--dir", tmp_path / "edge", "--patience", "1"],
        env=environment(), stderr=subprocess.PIPE, text=True)]
    try:
        assert "this machine waits" in started[0].stderr.readline()
        started.append(subprocess.Popen(
            [PROGRAM, "run", job, "--dir", tmp_path / "run", "--resume"], env=environment()))
        wait_for((tmp_path / "edge/state/agent-edge.accepted").exists)
    finally:
        for each in started:
            each.send_signal(signal.SIGINT)
            each.communicate(timeout=60)
