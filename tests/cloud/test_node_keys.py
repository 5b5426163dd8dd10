"""Each node of a joined site works with a key of its own, which is not in the shared folder."""
import json
import shutil
from pathlib import Path

import harness
import pytest
from access_runs import Run, ends_as_revoked, has_expired, node_keys, spawn


def place_of(folder, rank):
    """The beginning of the names of its node's files."""
    pid, = (pid for pid, words in harness.processes(folder, "worker")
            if words[words.index("--rank") + 1] == str(rank))
    variables = Path(f"/proc/{pid}/environ").read_text().split("\0")
    return next(each for each in variables if each.startswith("VIADUCT_NODE_FILES=")).split("=")[1]


@pytest.mark.parametrize("target", ["--key", pytest.param("--site", marks=pytest.mark.full)])
def test_nodes_renew_are_replaced_and_are_revoked_together(workspace, target):
    run = Run(workspace, edge={"nodes": 2, "ranks": 2}, VIADUCT_CERTIFICATE_SECONDS="6")
    folder, token = workspace / "edge", run.token("edge")

    def start(*nodes):
        return [spawn("join", "--token", token, "--dir", folder, "--node", node) for node in nodes]

    def works(*nodes):
        before, processes = len(run.events("site works")), start(*nodes)
        run.wait_for(lambda: len(run.events("site works")) > before)
        return processes

    nodes = works(0, 1)
    keys, (admits,) = node_keys(run.dir), run.keys("edge")
    assert len({keys["worker edge/0"], keys["worker edge/1"], admits}) == 3
    assert len(keys) == 5 and len(set(keys.values())) == 2     # also both agents and the server
    places = [place_of(folder, rank) for rank in (0, 1)]
    secrets = [Path(f"{place}own.key").read_bytes() for place in places]
    assert not [file for file in workspace.rglob("*key*") if file.read_bytes() in secrets]

    first = shutil.copy(f"{places[1]}worker-edge.pem", workspace)
    run.wait_for(lambda: has_expired(first))
    run.wait_for(lambda: not any(has_expired(f"{place}worker-edge.pem") for place in places))
    assert [Path(f"{place}own.key").read_bytes() for place in places] == secrets

    run.call("drain", "--site", "edge")
    assert [node.wait(harness.TIMEOUT_S) for node in nodes] == [0, 0]
    Path(f"{places[1]}own.key").unlink()    # another machine takes its place, after a long queue
    run.wait_for(lambda: has_expired(folder / "state/tls/agent-edge.pem"))
    nodes = works(1, 0)
    assert node_keys(run.dir)["worker edge/0"] == keys["worker edge/0"]
    assert node_keys(run.dir)["worker edge/1"] not in keys.values()

    with run.paused("edge"):
        assert run.links_to("edge")
        run.call("revoke", target, admits if target == "--key" else "edge")
        run.wait_for(lambda: not run.links_to("edge"))
    for node in nodes:
        ends_as_revoked(node)
    for node in start(0, 1):
        ends_as_revoked(node)
    assert {entry["state"] for entry in json.loads(run.call("access", "--json"))["access"]
            if entry["name"] == "edge"} == {"revoked"}

    revoked = set(node_keys(run.dir).values())
    run.token("edge")
    nodes = works(0, 1)
    assert not revoked & set(node_keys(run.dir).values())
    places += [place_of(folder, rank) for rank in (0, 1)]
    run.call("stop")
    for node in nodes:
        assert "because the run was stopped" in node.communicate(timeout=harness.TIMEOUT_S)[1]
    run.wait_for(lambda: not any(Path(f"{place}own.key").exists() for place in places))
