"""Joined sites behind a NAT of 64 ports, behind an impatient proxy, and far from a relay."""
import re
import signal
import subprocess
from pathlib import Path

import harness
import net
from cloud.ways_rig import LIVING, NO_PROXY, Ways, total
from torchrun.runs import World
from wan import Wan

# As a cloud's NAT: a port stays taken for two minutes after its connection's last packet.
PORTS = """table ip cloud {
    set taken { type inet_service; size 64; flags dynamic, timeout; timeout 120s; gc-interval 1s; }
    chain out {
        type filter hook forward priority 0;
        iifname "re" update @taken { tcp sport } accept
        iifname "re" drop
    }
}
"""


def world_of(folder, door, home, edge):
    (folder / "gates").mkdir()
    (folder / "gates/hold-7").touch()
    return World(folder, LIVING, folder / "gates", saves="out", resume_args=["--resume"],
                 sites=[{"name": "home", "ranks": 1, "door": door, **home},
                        {"name": "edge", "via": "join", **edge}], coordinator={"door": "home"})


def held_in_step_7(world, ranks, *running):
    found = []

    def all_are_there():
        found[:] = world.folder.glob("gates/at-7-*")
        return len(found) >= ranks
    harness.wait_for(all_are_there, running=running, story=world.story)
    return found


def test_eight_ranks_train_and_restart_behind_a_nat_of_64_ports(workspace):
    assert not net.reason_not()
    with net.Nat() as nat:
        subprocess.run(net.inside(nat.router, "nft", "-f", "-"), input=PORTS, text=True, check=True)
        world = world_of(workspace, f"{nat.HOME}:7443", {"ps_shards": 16}, {"ranks": 8})
        run = world.start(before=net.inside(nat.home))
        join = world.join("edge", before=net.inside(nat.edge), **NO_PROXY)
        first = held_in_step_7(world, 9, run, join)
        victim = int(first[0].read_text().split()[0])
        for path in first:
            path.unlink()
        harness.kill_together([victim])
        held_in_step_7(world, 9, run, join)
        (workspace / "gates/hold-7").unlink()
        world.ends(run)
    assert total(9) in world.output("edge", 7)
    assert len(world.notices("restarted")) == 1, world.story()


def test_a_proxy_that_closes_idle_connections_restarts_nothing(workspace):
    assert not net.reason_not()
    with Ways(workspace) as ways:
        ways.block()
        url = ways.proxy("Timeout 3")
        ways.hold(7)
        run = ways.start()
        join = ways.join(https_proxy=url)
        ways.reach(7, 2, run, join)
        opened = ways.proxy_log().count("HTTP/1.1")
        ways.world.wait_for(lambda: ways.proxy_log().count("HTTP/1.1") >= opened + 12)
        ways.release(7)
        ways.world.ends(run)
    assert total(2) in ways.world.output("edge") and not ways.world.notices("restarted")


def test_the_far_leg_of_a_relay_uses_bbr(workspace):
    assert not net.reason_not()
    assert "bbr" in Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text()
    with Wan(100, 20) as wan:
        subprocess.run(net.inside(wan.home, "sysctl", "-qw",
                                  "net.ipv4.tcp_congestion_control=reno"), check=True)
        world = world_of(workspace, "127.0.0.1:7000", {"door_address": f"{wan.HOME}:7443"}, {})
        run = world.start(before=net.inside(wan.home))
        world.wait_for((world.dir / "state/coordinator.addr").exists)
        relay = world.viaduct("relay", world.dir, before=net.inside(wan.home))
        join = world.join("edge", "--patience", 1, before=net.inside(wan.edge), **NO_PROXY)
        held_in_step_7(world, 2, run, relay, join)

        def controls(*where):
            text = subprocess.check_output(net.inside(wan.home, "ss", "-Htin", "state",
                                                      "established", *where), text=True)
            return set(re.findall(r"^\s+(\w+) ", text, re.M))
        assert controls("dst", wan.EDGE) == {"bbr"}
        assert controls("dport", "7000") == {"reno", "cubic"}     # the near leg, and links
        relay.send_signal(signal.SIGTERM)
