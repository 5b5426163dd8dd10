"""A joined node holds as many connections to the gateway as `plan` and `join` announce."""
import json
import subprocess

import harness
import pytest
from cloud.ways_rig import LIVING, NO_PROXY, total
from torchrun.runs import World


def world_of(folder, home, *edges):
    port = harness.free_ports(1)[0]
    sites = [{"name": "home", "ranks": 1, "door": f"127.0.0.1:{port}", **home},
             *({"name": f"edge{i}", "via": "join", **edge} for i, edge in enumerate(edges))]
    (folder / "gates").mkdir(exist_ok=True)
    return port, World(folder, LIVING, folder / "gates", sites=sites, saves="out",
                       coordinator={"door": "home"})


def planned(world):
    return json.loads(harness.viaduct("plan", world.spec, "--json").stdout).get("node_connections")


def held(port, folder):
    """The connections to that port, of the processes that belong to a joined site's folder."""
    lines = subprocess.check_output(["ss", "-Htnp", "state", "established", f"dport = {port}"],
                                    text=True).splitlines()
    pids = [pid for pid, words in harness.command_lines()
            if any(word.startswith(bytes(folder)) for word in words)]
    return sum(any(f"pid={pid}," in line for pid in pids) for line in lines)


@pytest.mark.parametrize(("home", "edges", "counts"), [
    ({"ps_shards": 16}, [{"ranks": 8}], [60]),
    ({"ps_shards": 3}, [{"ranks": 1}], [19]),
    ({"ps_shards": 8}, [{"ranks": 2, "connections": 99}], [67]),
    ({"ps_shards": 4, "ranks": 0}, [{"ranks": 3, "connections": 1}, {"ranks": 2, "connections": 14},
                                    {"ranks": 1}], [19, 14, 15]),
], ids=["8 ranks", "small", "allowed more", "hub"])
def test_the_announced_number_is_the_real_one(workspace, home, edges, counts):
    port, world = world_of(workspace, home, *edges)
    ranks = home.get("ranks", 1) + sum(edge["ranks"] for edge in edges)
    names = [f"edge{i}" for i in range(len(edges))]
    assert planned(world) == dict(zip(names, counts))
    (workspace / "gates/hold-7").touch()
    run = world.start()
    joins = [world.join(name, **NO_PROXY) for name in names]
    harness.wait_for(lambda: len(list(workspace.glob("gates/at-7-*"))) == ranks,
                     running=[run, *joins], story=world.story)

    def counted():
        return [held(port, workspace / f"join-{name}") for name in names]
    harness.wait_for(lambda: counted() == counts, 30, 0.5, story=lambda: str(counted()))
    (workspace / "gates/hold-7").unlink()
    world.ends(run)
    assert total(ranks) in world.output("edge0")
    # The run prints its plan. The join repeats only a number that a NAT may not allow.
    assert world.terminal().count(f"up to {counts[0]} connections") == 1 + (counts[0] > 60)
    assert ("min_ports_per_vm" in world.terminal()) == (counts[0] > 60)


def test_nodes_of_eight_ranks_fit_with_any_number_of_servers(workspace):
    for home in {"ranks": 8}, {"ranks": 0}, *({"ps_shards": count} for count in (1, 2, 8, 30)):
        for edge in {"ranks": 8}, {"ranks": 32, "nodes": 4}:
            assert planned(world_of(workspace, home, edge)[1])["edge0"] <= 60
    assert planned(world_of(workspace, {}, {"ranks": 16})[1])["edge0"] > 60


def test_only_a_joined_site_has_a_limit(workspace):
    result = harness.viaduct("validate", world_of(workspace, {"connections": 9}, {})[1].spec)
    assert result.returncode == 2 and "only a site that joins" in result.stdout + result.stderr
