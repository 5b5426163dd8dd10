"""Sites of many ranks and nodes, with parameter servers on several. The ranks check every sum."""
import json
import os
import signal
from pathlib import Path

import harness
import pytest
from stub_nodes import StubRun, hub, site


def option(words, name, default=None):
    return words[words.index(name) + 1] if name in words else default


def servers(folder):
    """By slot: the process, and the node of its agent."""
    nodes = {pid: int(option(words, "--node", 0))
             for pid, words in harness.processes(folder, "agent")}
    return {int(option(words, "--slot")): (pid, nodes[parent_of(pid)])
            for pid, words in harness.processes(folder, "ps")}


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def copies(run):
    """For each shard: the slots that are in sync, and whether each is the primary."""
    path = run.dir / "topology.json"
    shards = json.loads(path.read_text())["shards"] if path.exists() else []
    return [{copy["slot"]: copy["primary"] for copy in shard["copies"]} for shard in shards]


def environment_of(pid):
    try:
        return set(Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0"))
    except OSError:     # a rank of another test
        return set()


def pid_of_rank(folder, rank):
    found, = (pid for pid, words in harness.command_lines() if words[0].endswith(b"stub_rank")
              and {f"VIADUCT_RUN={folder}", f"RANK={rank}"} <= environment_of(pid))
    return found


def test_rare_heartbeats_keep_one_site_and_reveal_a_stopped_rank_of_another(workspace):
    sites = [site("a", 2, 65, ps_shards=1), site("b", 2, 66, ps_shards=1)]
    run = StubRun(workspace, sites, (100, 100, 6), held=[3])
    run.reach(3)
    os.kill(pid_of_rank(run.dir, 65), signal.SIGSTOP)
    run.wait_for(lambda: harness.events(run.dir, "dead"))
    run.release(3)
    run.completes()
    dead, = harness.events(run.dir, "dead")
    assert "no heartbeat in time" in dead["text"] and " b/" in dead["who"], run.story()


def test_a_joined_site_of_more_than_64_ranks_with_servers_on_both_nodes(workspace):
    sites = [hub(ps_shards=2), site("a", 2, 66, via="join", ps_nodes=2),
             site("b", 1, 1, via="join", ps_shards=0)]
    # With a codec, a joined site always gets replicas. The stubs' sums bypass it.
    run = StubRun(workspace, sites, (100, 100, 6), held=[3], coordinator={"door": "hub"},
                  sync={"between": {"wait": "forever", "codec": "int8"}},
                  export={"to": ["safetensors"]})
    run.join_all()
    run.reach(3)
    run.wait_for(lambda: copies(run) == [{0: True, 2: False}, {1: True, 3: False}])
    found = servers(workspace / "a")
    assert {slot: node for slot, (_, node) in found.items()} == {2: 0, 3: 1}
    os.kill(pid_of_rank(workspace / "a", 65), signal.SIGKILL)
    os.kill(found[3][0], signal.SIGKILL)
    run.wait_for(lambda: len(harness.events(run.dir, "dead")) >= 2)
    run.release(3)
    run.completes()
    assert list(run.dir.glob("export/**/model.safetensors")), run.story()
    assert "writes only the joined model" in harness.viaduct("logs", run.dir).stdout


@pytest.mark.parametrize("gateway", [{}, {"door": "127.0.0.1:0"}], ids=["direct", "gateway"])
def test_servers_on_all_nodes_are_reached_and_replaced(workspace, gateway):
    sites = [site("a", 3, 4, ps_nodes=3, **gateway),
             site("b", 2, 2, ps_nodes=2, ps_shards=3, **gateway)]
    run = StubRun(workspace, sites, (7, 100_000, 9), held=[3, 6])
    run.reach(3)
    run.wait_for(lambda: [len(shard) for shard in copies(run)] == [2] * 6)
    found = servers(run.dir)
    assert [found[slot][1] for slot in range(6)] == [0, 1, 2, 0, 1, 0]
    os.kill(found[2][0], signal.SIGKILL)
    run.release(3)
    # Slots 2 and 5 share two shards. Slot 5 takes over, and dies when slot 2 has the sums again.
    run.wait_for(lambda: copies(run)[2::3] == [{2: False, 5: True}] * 2)
    run.reach(6)
    os.kill(found[5][0], signal.SIGKILL)
    run.release(6)
    run.completes()
    assert not harness.events(run.dir, "rollback"), run.story()


@pytest.mark.parametrize("failpoint", ["worker-contribute:kill:60", "ps-store:kill:50"])
def test_a_death_while_sums_are_fetched_early(workspace, failpoint):
    """Each rank gives 18 MB, and the cores of site a give each site two servers."""
    run = StubRun(workspace, [site("a", 1, 2, threads=8), site("b", 1, 1)], (90, 100_000, 4),
                  failpoint=failpoint)
    run.completes()
    assert len(copies(run)) == 4 and harness.events(run.dir, "dead"), run.story()
    assert not harness.events(run.dir, "rollback"), run.story()


@pytest.mark.parametrize(("key", "count"), [("", 1), (', "ps_shards": 2', 2)], ids=["kept", "more"])
def test_a_hub_resumes_with_its_servers_unless_the_spec_names_more(workspace, key, count):
    """As after an upgrade: earlier releases gave each site one server."""
    sites = [hub(ps_shards=1), *(site(name, 1, 1, via="join", threads=16, ps_shards=1)
                                 for name in "ab")]
    run = StubRun(workspace, sites, (7, 350_000, 9), held=[3, 6], coordinator={"door": "hub"},
                  sync={"between": {"wait": "forever", "codec": "int8"}})
    run.join_all()
    run.reach(3)
    harness.kill_together([pid for pid, _ in harness.processes(run.dir)])
    spec = workspace / "job.yaml"
    spec.write_text(spec.read_text().replace(', "ps_shards": 1', key))
    run.resume()
    run.release(3)
    run.reach(6)
    run.wait_for(lambda: len(copies(run)) == len(harness.processes(workspace / "b", "ps")) == count)
    run.release(6)
    run.completes()


@pytest.mark.parametrize(("elements", "keys", "working"), [
    (100, {}, 1), (350_000, {}, 2), (100, {"ps_shards": 2}, 2)], ids=["small", "10MB", "key"])
def test_the_model_decides_how_many_servers_work(workspace, elements, keys, working):
    """The cores give each site three servers."""
    run = StubRun(workspace, [site(name, 1, 1, threads=24, **keys) for name in "ab"],
                  (7, elements, 6), held=[3])
    run.reach(3)
    run.wait_for(lambda: len(copies(run)) == 2 * working)
    started = servers(run.dir)
    wanted = {first + i for first in (0, len(started) // 2) for i in range(working)}
    assert {slot for shard in copies(run) for slot in shard} == wanted
    (coordinator, _), = harness.processes(run.dir, "coordinator")
    harness.kill_together([coordinator, started[0][0], started[max(started)][0]])
    run.release(3)
    run.completes()
    assert len(copies(run)) == 2 * working and not harness.events(run.dir, "rollback"), run.story()
