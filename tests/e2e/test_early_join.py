"""A script that joins as soon as the token exists may be there before the coordinator listens."""
import signal
import socket
import subprocess

from harness import PROGRAM, environment, free_ports, tiny_spec, wait_for


def test_join_dials_again(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    sites = [{"name": "home", "via": "local", "ranks": 1}, {"name": "edge", "via": "join"}]
    job = tiny_spec(tmp_path, train={"steps": 10**6, "batch": 32, "lanes": 4}, sites=sites,
                    export=None, coordinator={"listen": address, "address": address})
    token = tmp_path / "run/state/tokens/edge.token"
    run = subprocess.Popen([PROGRAM, "run", job, "--dir", tmp_path / "run"], env=environment())
    try:
        wait_for(token.exists)
    finally:
        run.send_signal(signal.SIGINT)
        run.wait(60)
    with socket.create_server(("127.0.0.1", 0)) as door:
        door.settimeout(60)
        join = subprocess.Popen([PROGRAM, "join", f"127.0.0.1:{door.getsockname()[1]}", "--site",
                                 "edge", "--token", token, "--dir", tmp_path / "edge"],
                                env=environment(), stderr=subprocess.PIPE, text=True)
        for _ in range(2):
            door.accept()[0].close()
    assert "no coordinator answers" in join.communicate(timeout=60)[1]
    assert join.returncode == 75
