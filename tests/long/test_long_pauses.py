"""Links that pause for minutes, with real PyTorch and the default spec. These runs mostly sleep."""
import contextlib
import re
import subprocess
import time

import harness
import net
import pytest
from torchrun.pauses import Tunnel
from torchrun.runs import World, torchrun
from torchrun.test_life import Living

PROGRAM = harness.ROOT / "tests/torchrun/scripts/paused.py"
PAUSE_S, PATIENCE_S, USUAL_TIMEOUT_S = 300, 600, 1800


def weights_in(output):
    return set(re.findall(r"weights ([0-9a-f]{64})", output))


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("torchrun")
    (weights,) = weights_in(torchrun(folder, 2, PROGRAM, folder, 0, USUAL_TIMEOUT_S))
    return weights


class Firewall:
    """The router of a NAT, for one port of the run's machine."""

    def __init__(self, nat, action, hub=False):
        (port,) = harness.free_ports(1)
        self._nat = nat
        self._rules = [f"FORWARD -p tcp --{end} {port} -j {action}" for end in ("dport", "sport")]
        first = {"name": "hub" if hub else "a", "ranks": int(not hub), "door": f"{nat.HOME}:{port}"}
        self.joined = "ab" if hub else "b"
        self.spec = {"coordinator": {"door": first["name"]}, "sites": [first, *(
            {"name": name, "via": "join", "ranks": 1, "threads": 1} for name in self.joined)]}

    def _change(self, option):
        for rule in self._rules:
            subprocess.run(net.inside(self._nat.router, "iptables", option, *rule.split()),
                           check=True)

    def cut(self):
        self._change("-A")

    def mend(self):
        self._change("-D")


class Paused(World):
    """Its link pauses before `step`, or with `in_save` while the save of that step crosses."""

    def __init__(self, folder, link, pause, step=8, in_save=False, timeout_s=USUAL_TIMEOUT_S,
                 nat=None):
        super().__init__(folder, PROGRAM, folder, step, timeout_s, saves="out",
                         resume_args=["--resume"], **link.spec)
        self.link, self._pause, self._in_save = link, pause, in_save
        home, edge = (net.inside(nat.home), net.inside(nat.edge)) if nat else ((), ())
        self.run = self.start(before=home)
        self.joins = [self.join(name, before=edge) for name in getattr(link, "joined", "b")]
        self.wait_for((folder / "at").exists)
        self.wait_for(lambda: (harness.report(self.dir).get("checkpoint") or {}).get("step") == 5)

    def pause(self):
        if not self._in_save:
            self._pause()
        (self.folder / "go").touch()
        if self._in_save:
            placeholder = self.site("b") / "out/save.pt"
            self.wait_for(placeholder.is_socket)
            self._pause()
            time.sleep(2)
            assert placeholder.is_socket()

    def finish(self, weights):
        """Returns the restarts."""
        restarts = self.ends(self.run)["restarts"]
        assert not any(each.wait() for each in self.joins), self.story()
        assert weights_in(self.output("a")) == weights_in(self.output("b")) == {weights}
        return restarts


@pytest.fixture
def nat():
    assert not net.reason_not()
    with net.Nat() as made:
        slow = "tc qdisc add dev re root tbf rate 40mbit burst 64kb latency 50ms"
        subprocess.run(net.inside(made.router, *slow.split()), check=True)
        yield made


def test_five_minutes_cost_no_restart(workspace, nat, undisturbed):
    """All kinds of pauses at once, because each takes so long."""
    with contextlib.ExitStack() as stack:
        held, dead = (stack.enter_context(Tunnel(*harness.free_ports(2))) for _ in "12")
        worlds = [Paused(workspace / "held", held, held.hold),
                  Paused(workspace / "dead", dead, dead.cut)]
        for name, action, hub, in_save in (("dropped", "DROP", False, False),
                                           ("save", "DROP", False, True),
                                           ("hub", "REJECT --reject-with tcp-reset", True, True)):
            link = Firewall(nat, action, hub)
            worlds.append(Paused(workspace / name, link, link.cut, 10 if in_save else 8, in_save,
                                 nat=nat))
        for world in worlds:
            world.pause()
        time.sleep(PAUSE_S)
        for world in worlds:
            assert "has been waiting for site b" in world.terminal(), world.story()
            world.link.mend()
        for world in worlds:
            assert not world.finish(undisturbed), world.story()
            assert world.output("a").count("begins") == world.output("b").count("begins") == 1


def test_a_pause_beyond_the_timeout_of_the_program_costs_one_restart(workspace, nat, undisturbed):
    link = Firewall(nat, "DROP")
    world = Paused(workspace, link, link.cut, timeout_s=60, nat=nat)
    world.pause()
    world.wait_for(lambda: "died after step" in world.terminal())
    link.mend()
    assert len(world.finish(undisturbed)) == 1, world.story()
    assert re.findall(r"begins after step (\d+)", world.output("b")) == ["0", "5"]


def test_a_cut_that_the_coordinator_does_not_see_is_told(workspace):
    port, own_port, door = harness.free_ports(3)
    words = "rank 1 has not reached parameter server"
    with Tunnel(port, own_port) as tunnel:
        world = Living(workspace, [8], coordinator={"door": "a"}, sites=[
            {"name": "a", "ranks": 1, "threads": 1, "door": f"127.0.0.1:{door}"},
            {"name": "b", "ranks": 1, "threads": 1, "via": "join"},
            {"name": "c", "ranks": 1, "threads": 1, "door": f"127.0.0.1:{own_port}",
             "door_address": f"127.0.0.1:{port}"}])
        run, join = world.start(), world.join("b")
        world.at(8, 0, size=3)
        assert words not in world.terminal()
        tunnel.cut()
        world.release(8)
        world.wait_for(lambda: words in world.terminal())
        tunnel.mend()
        assert not world.ends(run)["restarts"] and join.wait() == 0, world.story()
        assert world.output("b").count(words) <= 2      # the program and its parent


def test_a_site_keeps_its_ranks_for_its_patience_and_then_gives_up(workspace):
    with Tunnel(*harness.free_ports(2)) as tunnel:
        world = Living(workspace, [8], **tunnel.spec)
        run, join = world.start(), world.join("b")
        program = world.at(8, 0)[1][0]
        world.copied(5)
        tunnel.cut()
        time.sleep(PATIENCE_S - 30)
        assert not harness.has_exited(program)
        assert join.wait(PATIENCE_S / 2) == 75 and harness.has_exited(program), world.story()
        tunnel.mend()
        world.release(8)
        join = world.join("b")
        world.ends(run)
        assert join.wait() == 0
        world.check()
