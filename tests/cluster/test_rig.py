"""The test cluster is as hostile as it claims to be, and leaves nothing behind."""
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from cluster import rig
from cluster.job import Job

# Answers each connection with its sender's address, and keeps it open.
SERVER = """
import socket
server, held = socket.create_server(("", 7000), backlog=128), []
print("ready", flush=True)
while True:
    held.append(server.accept())
    held[-1][0].send(held[-1][1][0].encode())
"""
# Prints how it appears to the server, once per connection that it has got.
CLIENT = """
import contextlib, socket, sys
held = []
with contextlib.suppress(OSError):
    for _ in range(int(sys.argv[2])):
        held.append(socket.create_connection((sys.argv[1], 7000), timeout=float(sys.argv[3])))
        held[-1].settimeout(None)
        print(held[-1].recv(99).decode())
"""


def listen(cluster, *hosts):
    servers = [host.start("python3", "-c", SERVER) for host in hosts]
    cluster.wait_for(lambda: all(each.log.read_text().endswith("ready\n") for each in servers))


def connect(host, address, count=1, seconds=1):
    return host.run("python3", "-c", CLIENT, address, count, seconds).stdout.split()


def test_the_cloud_reaches_only_the_login_node_and_only_while_the_link_is_up(cluster):
    login, node, cloud = cluster.login, cluster.nodes[0], cluster.cloud
    listen(cluster, login, node, cloud)
    assert connect(cloud, "login", seconds=60) == [rig.ROUTER_OUTSIDE]
    assert connect(login, "n0", seconds=60) == [f"{rig.INSIDE}.2"]
    assert connect(cloud, f"{rig.INSIDE}.3") == []
    login.administer(f"ip route add default via {rig.ROUTER_OUTSIDE}")
    assert connect(login, rig.CLOUD) == []
    with cluster.link_paused():
        assert connect(cloud, "login") == []
    assert connect(cloud, "login", seconds=60) == [rig.ROUTER_OUTSIDE]


def test_the_nat_has_a_limited_number_of_ports():
    with rig.Cluster(nodes=0, nat_ports=64) as cluster:
        listen(cluster, cluster.login)
        assert len(connect(cluster.cloud, "login", count=70, seconds=3)) == 64


def test_one_command_runs_a_job_of_the_user_on_both_nodes():
    printed = subprocess.run(
        [sys.executable, Path(__file__).with_name("up.py"), "srun", "-N2", "sh", "-c",
         'echo "$(hostname) $(id -un) $(findmnt -no TARGET --target .)"'],
        capture_output=True, text=True, check=True, timeout=harness.TIMEOUT_S).stdout
    assert sorted(printed.splitlines()) == ["n0 alice /home/alice", "n1 alice /home/alice"]


@pytest.mark.parametrize("torch", [False, pytest.param(True, marks=pytest.mark.full)])
def test_the_reference_has_the_ranks_of_the_job(cluster, torch):
    program = "import ranks, socket; print('HOSTS', *ranks.gather(socket.gethostname()))"
    job = Job(cluster, program, node_ranks=1, cloud_first=True, torch=torch)
    assert job.reference().count("HOSTS login n0 n1\n") == 3


def test_nodes_that_make_a_folder_at_once_all_find_it(cluster):
    program = ("import os, ranks\nfor name in range(200):\n"
               "    ranks.barrier(); os.makedirs(str(name), exist_ok=True)")
    Job(cluster, program, node_ranks=1).reference()
    assert len(list(cluster.export.glob("job-reference/[0-9]*"))) == 200


def test_all_processes_end_when_the_test_is_killed(tmp_path):
    with subprocess.Popen(
            [sys.executable, Path(__file__).with_name("up.py"), "srun", "-N2", "sh", "-c",
             "echo; exec sleep inf"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
            env=harness.environment(TMPDIR=str(tmp_path))) as up:
        assert up.stdout.readline() == b"\n"
        folder, = tmp_path.iterdir()
        pids = [pid for pid, words in harness.command_lines()
                if bytes(folder) in b" ".join(words) + environment_of(pid)]
        up.kill()
    assert len(pids) > 10
    harness.wait_for(lambda: all(map(harness.has_exited, pids)))


def environment_of(pid):
    try:
        return Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return b""
