"""The addresses on which the processes of a run listen, as /proc shows them."""
import contextlib
import ipaddress
import os
import socket
import struct
from pathlib import Path

import harness
import pytest
from torchrun.runs import World

from viaduct import listening

PROGRAM = """import os, pathlib, sys, time
import torch, torch.distributed as dist
folder = pathlib.Path(sys.argv[1])
dist.init_process_group("gloo")
own = dist.TCPStore("localhost", 0, None, True, wait_for_workers=False)
dist.TCPStore("localhost", own.port).set("key", "value")
assert own.get("key") == b"value"
dist.barrier()
(folder / f"ready-{os.getpid()}").touch()
while not (folder / "seen").exists():
    time.sleep(0.05)
"""
OWN_LOOP = """import viaduct
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
for _ in run.steps(1):
    model(torch.ones(1)).backward()
    run.average()
run.leave()
"""


def addresses_of(pids):
    sockets, found = set(), set()
    for pid in pids:
        for link in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):
                sockets.add(os.readlink(link))
    for table in Path("/proc/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == "0A" and f"socket:[{row[9]}]" in sockets:
                words = bytes.fromhex(row[1].partition(":")[0])
                found.add(str(ipaddress.ip_address(b"".join(
                    struct.pack("=I", word) for word, in struct.iter_unpack(">I", words)))))
    return found


@pytest.mark.parametrize("kind", ["one site", "joined sites", "own loop"])
def test_sites_of_one_node_listen_only_on_loopback(workspace, forked, kind):
    script = Path(workspace) / "train.py"
    script.write_text(PROGRAM + (OWN_LOOP if kind == "own loop" else "dist.barrier()\n"))
    world = World(workspace, script, workspace, **{
        "one site": {"ranks": (2,)}, "joined sites": {"hub": True},
        "own loop": {"ranks": (2,), "parallel": "script"}}[kind])
    run = world.start(TEST_SITECUSTOMIZE="1")
    joins = [world.join(site) for site in "ab" if kind == "joined sites"]
    world.wait_for(lambda: len(list(world.folder.glob("ready-*"))) == 2)
    ranks = [path.name.partition("-")[2] for path in world.folder.glob("ready-*")]
    addresses = addresses_of([*ranks, *harness.below(world.folder)])
    (world.folder / "seen").touch()
    world.ends(run)
    assert [each.wait() for each in joins] == [0] * len(joins)
    assert addresses == {"127.0.0.1"}


@pytest.mark.parametrize("site_host, named, is_master, wanted", [
    ("127.0.0.2", "127.0.0.2", True, {"127.0.0.2"}),    # several nodes
    ("127.0.0.2", "localhost", True, set()),            # other nodes may use another address
    ("localhost", "localhost", True, {"127.0.0.1"}),
    ("127.0.0.1", "node1", True, set()),                # the program's own choice
    ("127.0.0.1", "127.0.0.1", False, set())])
def test_a_store_gets_a_socket_only_where_its_address_is_known(site_host, named, is_master, wanted):
    def original(_store, *_arguments, master_listen_fd=None, **_keywords):
        seen.append(addresses_of([os.getpid()]) - before)
        if master_listen_fd:
            os.close(master_listen_fd)

    seen, before = [], addresses_of([os.getpid()])
    listening._new_store(site_host, original, None, named, 0, None, is_master)
    assert seen == [wanted]


@pytest.mark.parametrize("resolved, wanted", [
    (["fe80::1", "2001:db8::1", "127.0.1.1", "192.0.2.7"], "192.0.2.7"),
    (["::1", "2001:db8::1"], "2001:db8::1"), (["127.0.1.1"], None)])
def test_a_name_stands_for_its_address_in_the_network(monkeypatch, resolved, wanted):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [
        (0, 0, 0, "", (each, 0)) for each in resolved])
    monkeypatch.setattr(socket, "create_server", lambda address, **_: address)
    with contextlib.nullcontext() if wanted else pytest.raises(ValueError):
        assert listening.listen_at("node1", 7) == (wanted, 7)


def test_behind_nat_a_store_listens_on_the_address_that_faces_the_router(monkeypatch):
    assert listening._source_towards("127.0.0.2", socket.AF_INET) == "127.0.0.1"
    monkeypatch.setattr(listening, "_source_towards", lambda address, _: {
        "192.0.2.7": "127.0.0.3"}[address])
    with listening.listen_at("192.0.2.7", 0) as listener:
        assert listener.getsockname()[0] == "127.0.0.3"
