"""The command of the examples for systemd and Kubernetes, with a program that needs no torch."""
import contextlib
import json
import os
import shutil
import signal
import sys
from pathlib import Path
from subprocess import Popen
from typing import Any

import harness
import pytest
from cloud.service_rig import Kubernetes, Systemd
from torchrun.test_life import Living

sys.path.append(str(harness.ROOT / "tests/loop"))
from takeover_runs import kill_all


class Service(Living):
    """Its sites have the reusable tokens of the first start. `standby` is a second address."""

    patience_s = 120

    def __init__(self, folder: Path, manager: type, holds: list[int], **more: Any) -> None:
        super().__init__(folder, holds, hub=True, **more)
        self.manager, self.standby = manager(), f"127.0.0.1:{harness.free_ports(1)[0]}"
        spec = json.loads(self.spec.read_text())
        self.door = spec["sites"][0]["door"]
        for site in spec["sites"][1:]:
            site["token"] = "reusable"
        self.spec.write_text(json.dumps(spec))

    def serve(self, *words: str, attempt: int = 0) -> Popen:
        return self.viaduct(*self.manager.words(self.spec, self.dir, attempt), *words)

    def rent(self, site: str, folder: str = "") -> Popen:
        token = self.folder / f"{site}.token"
        if not token.exists():
            self.wait_for((self.dir / "state/coordinator.addr").exists)
            shutil.copy(self.dir / "state/tokens" / token.name, token)
        return self.viaduct("join", "--managed", "--token", token,
                            "--dir", self.folder / (folder or f"join-{site}"))

    def take_over(self, site: str, folder: str, door: str) -> Popen:
        return self.viaduct(
            "takeover", self.folder / f"join-{site}", "--dir", self.folder / folder, "--door", door,
            "--token", f"{self.folder}/a.token,{self.folder}/b.token")

    def code(self, process: Popen) -> int:
        self.wait_for(lambda: process.poll() is not None)
        return process.returncode

    def reaches(self, step: int, size: int = 2) -> None:
        self.wait_for(lambda: all(list(self.gates.glob(f"at-{step}-{rank}-*"))
                                  for rank in range(size)))

    def listens(self, attempt: int = 0) -> Popen:
        """Starts the hub, and waits until sites can reach it."""
        address = self.dir / "state/coordinator.addr"
        address.unlink(missing_ok=True)
        hub = self.serve(attempt=attempt)
        self.wait_for(lambda: address.exists() and "tls:" in address.read_text())
        return hub

    def stays_ended(self, code: int, *words: str, attempt: int = 0) -> None:
        before = (self.dir / "state/start").read_text()
        assert self.code(self.serve(*words, attempt=attempt)) == code, self.story()
        assert (self.dir / "state/start").read_text() == before
        assert not self.manager.repeats(code)


@pytest.mark.parametrize("manager", [Systemd, Kubernetes])
def test_the_run_outlives_kills_of_its_hub_and_then_stays_finished(
        workspace: Path, manager: type) -> None:
    world = Service(workspace, manager, [7, 12, 17])
    hub, sites = world.serve(), [world.rent("a"), world.rent("b")]
    for step, kill in ((7, Popen.terminate), (12, lambda _: kill_all(world.dir)), (17, Popen.kill)):
        world.reaches(step)
        world.copied(step - 2)
        if step == 7:
            assert world.code(world.serve()) == 6, world.story()    # a second hub
        kill(hub)
        assert world.manager.repeats(world.code(hub)), world.story()
        hub = world.listens()
        world.release(step)
    world.ends(hub)
    assert [*map(world.code, sites)] == [0, 0], world.story()
    world.check()
    assert all(f"after step {step}\n" in world.output("b") for step in (5, 10, 15))
    world.stays_ended(0)
    world.stays_ended(0, "worker.args=[longer]")


def test_a_stop_and_a_failure_last_until_a_person_resumes(workspace: Path) -> None:
    world = Service(workspace, Kubernetes, [7], ranks=(1,))
    world.order(12, 0, "raise ValueError")
    hub, site = world.serve(), world.rent("a")
    world.reaches(7, 1)
    world.code(world.viaduct("stop", world.dir))
    world.ends(hub, 0, "stopped")
    assert world.code(site) == 0
    world.stays_ended(0)
    before = len(world.terminal())
    world.code(world.viaduct("status", world.dir))
    assert "--attempt 2" in world.terminal()[before:]
    assert "--attempt 2" in world.terminal()

    world.release(7)
    hub, site = world.serve(attempt=2), world.rent("a")
    world.ends(hub, 3, "failed")
    assert world.code(site) == 3
    world.order(12, 0, "")
    world.stays_ended(3, attempt=2)
    world.stays_ended(3)
    hub, site = world.serve(attempt=3), world.rent("a")
    world.ends(hub)
    world.check(1, "a")


def test_only_viaduct_stop_counts_as_a_person(workspace: Path) -> None:
    world = Service(workspace, Systemd, [])
    (world.dir / "state/tls").mkdir(parents=True)       # of a first start that was killed
    (world.dir / "state/job").write_text("0123456789abcdef\n")
    hub = world.listens()
    os.kill(world.pid("coordinator"), signal.SIGTERM)
    assert world.manager.repeats(world.code(hub)), world.story()

    hub = world.listens()
    (world.dir / "state/coordinator.addr").write_text("unix:/dev/null\n")   # as with PrivateTmp
    world.code(world.viaduct("stop", world.dir))
    world.ends(hub, 0, "stopped")
    assert "sent SIGTERM" in world.terminal()
    world.stays_ended(0)

    by_hand = world.start("--resume")
    world.wait_for(lambda: harness.report(world.dir)["status"] == "running")
    by_hand.terminate()
    world.ends(by_hand, 143, "stopped")
    hub = world.listens()
    kill_all(world.dir)
    world.code(hub)
    world.wait_for(lambda: harness.viaduct("stop", world.dir).returncode == 0)
    world.stays_ended(0)
    assert world.code(world.serve("--resume")) == world.code(world.start("--attempt", 2)) == 2


@pytest.mark.parametrize("standby", [True, False])
def test_sites_follow_a_takeover_with_their_first_tokens(workspace: Path, standby: bool) -> None:
    world = Service(workspace, Systemd, [7, 12])
    words = [f"coordinator.other_addresses=['{world.standby}']"] * standby
    old, first, second = world.serve(*words), world.rent("a"), world.rent("b")
    world.reaches(7)
    world.copied(5)
    kill_all(world.dir)
    world.code(old)
    if not standby:
        second.terminate()
        assert world.code(second) == 143
        second = world.rent("b")        # it waits with its token, and has no agent
    hub = world.take_over("a", "new", world.standby if standby else world.door)
    world.release(7)
    world.reaches(12)
    if standby:
        world.stays_ended(6, *words)
        assert "another hub has taken this run over" in world.terminal()

    world.dir, world.spec = workspace / "new", workspace / "new/spec.yaml"
    world.copied(10)
    kill_all(world.dir)
    world.code(hub)
    second.terminate()
    world.code(second)
    for folder in workspace / "join-b", world.site("b") / "out":
        shutil.rmtree(folder)
    hub, second = world.serve(), world.rent("b")
    world.wait_for(lambda: harness.events(world.dir, "replaced"))

    assert world.code(world.viaduct("token", world.dir, "--site", "b")) == 0
    late = harness.viaduct("join", "--token", workspace / "b.token", "--dir", workspace / "late")
    assert late.returncode == 5 and not (workspace / "late/state/hub.token").exists(), late.stderr
    world.release(12)
    world.ends(hub)
    assert [*map(world.code, (first, second))] == [0, 0], world.story()
    world.check()


def test_an_earlier_machine_with_copies_of_the_tokens_is_not_followed(workspace: Path) -> None:
    world = Service(workspace, Systemd, [7])
    old, _, earlier = world.serve(), world.rent("a"), world.rent("b")
    world.reaches(7)
    world.copied(5)
    earlier.terminate()
    world.code(earlier)
    world.rent("b", "next-b")
    lists = [workspace / folder / "state/access" for folder in ("join-a", "next-b")]
    world.wait_for(lambda: all(p.exists() and "its replacement" in p.read_text() for p in lists))
    assert world.code(world.viaduct("token", world.dir, "--site", "b")) == 0
    kill_all(world.dir)
    world.code(old)
    assert "ignored a hub" not in world.terminal()
    world.take_over("b", "new", world.door)
    world.wait_for(lambda: world.terminal().count("ignored a hub that site b has started") >= 4)
    assert not any(path.with_name("hub.token").exists() for path in lists)


def test_a_second_takeover_ends_the_first_new_hub_for_good(workspace: Path) -> None:
    world = Service(workspace, Systemd, [7, 12, 17])
    hub = world.serve(f"coordinator.other_addresses=['{world.standby}']")
    sites = world.rent("a"), world.rent("b")
    for step, site, door in (7, "a", world.standby), (12, "b", world.door):
        world.reaches(step)
        world.copied(step - 2)
        kill_all(world.dir)
        world.code(hub)
        hub = world.take_over(site, f"hub-{site}", door)
        world.dir = workspace / f"hub-{site}"
        world.release(step)
    world.reaches(17)
    spare = world.rent("a", "spare")
    world.wait_for((workspace / "spare/state/hub.token").exists)
    spare.terminate()

    world.dir, world.spec = workspace / "hub-a", workspace / "hub-a/spec.yaml"
    assert world.code(world.start("--resume")) == 6, world.story()
    world.release(17)
    assert [*map(world.code, (hub, *sites))] == [0, 0, 0], world.story()
    world.stays_ended(6, attempt=2)     # although no hub answers now
    assert world.terminal().count(f"another hub has taken this run over, at {world.door}") == 2
    assert "ignored a hub" not in world.terminal() and "will not trust" not in world.terminal()


def test_a_coordinator_that_keeps_crashing_is_no_final_failure(workspace: Path) -> None:
    world = Service(workspace, Systemd, [])
    hub = world.listens()

    def gives_up() -> bool:
        with contextlib.suppress(StopIteration, ProcessLookupError):
            os.kill(world.pid("coordinator"), signal.SIGKILL)
        return hub.poll() is not None
    world.wait_for(gives_up)
    assert harness.report(world.dir)["status"] == "failed"
    assert world.manager.repeats(hub.returncode), world.story()
    hub = world.listens()
    hub.terminate()
    world.ends(hub, 143, "stopped")


def test_a_refused_resume_does_not_use_up_its_attempt(workspace: Path) -> None:
    world = Living(workspace, [7], ranks=(1,))
    run = world.start("--managed")
    world.at(7, 0, 1)
    world.copied(5, 1)
    assert harness.viaduct("stop", world.dir).returncode == 0
    world.ends(run, 0, "stopped")
    world.ends(world.start("--managed", "--attempt", 2, "worker.args=[]", "worker.resume_args=[]"),
               3, "stopped")
    assert "the resume was refused" in world.terminal()
    world.ends(world.start("--managed"), 0, "stopped")
    world.release(7)
    world.completed("--managed", "--attempt", 2)
    world.check(1, "a")
