"""The units of the manual bring a hub and a joined site back after a reboot and a power cut."""
import json
import re

import harness
import pytest
from cluster import hub, machine
from cluster.home import Home
from cluster.lan import Lan

HUB, RUN = "viaduct-coordinator@first", "/var/lib/viaduct/first"
# As docs/manual/service.md has it.
AS_THE_SERVICE = f"p=$(systemctl show -P MainPID {HUB}); nsenter -t $p -m -S $(stat -c %u /proc/$p)"


@pytest.fixture
def lan(program):
    assert not machine.why_not()
    with Lan() as started:
        yield started


def power_cut(guest):
    guest.cut_power()
    guest.switch_on()


def ends_well(lan, unit):
    """The unit has ended by itself, and needed no second try since the boot."""
    def shown(*keys):
        return lan.guest.run(*(f"systemctl show -P {key} {unit}" for key in keys)).split()
    lan.wait_for(lambda: shown("ActiveState")[0] in ("inactive", "failed"))
    assert shown("ConditionResult", "Result", "ExecMainStatus", "NRestarts") == [
        "yes", "success", "0", "0"], lan.story()


def test_the_sites_continue_when_their_hub_has_booted_again(lan):
    guest, sites = lan.guest, hub.Sites(lan, holds=[4, 7])
    for name, text in hub.FILES.items():
        guest.write(f"/srv/{name}", text)
    guest.write("/etc/viaduct/first.yaml", hub.spec("/srv/train.py", "guest:7443"))
    guest.switch_on()
    # Only the administrator's own changes are synced.
    guest.run(f"systemctl enable {HUB}", "sync", f"systemctl start {HUB}")
    lan.wait_for(lambda: "tokens/b.token" in guest.run(f"journalctl -u {HUB}"))
    for name in hub.SITES:
        sites.join(name, guest.run(f"cat {RUN}/state/tokens/{name}.token"))

    sites.held(4)
    power_cut(guest)        # first, while the files of the first start are young
    sites.resume(4)
    sites.held(7)
    assert "running" in guest.run(f"{AS_THE_SERVICE} viaduct status {RUN}")
    guest.reboot()
    sites.resume(7)
    sites.end_undisturbed()
    ends_well(lan, HUB)
    before = guest.run(f"journalctl -b -1 -u {HUB}")
    assert "Deactivated successfully" in before and "Killing" not in before, before

    report = guest.run(f"cat {RUN}/report.json")
    assert [json.loads(report)[key] for key in ("status", "steps")] == ["completed", hub.STEPS]
    power_cut(guest)
    ends_well(lan, HUB)
    assert guest.run(f"cat {RUN}/report.json") == report
    guest.run(f"viaduct ckpt verify {RUN}/ckpt/hub/step-*")


def test_a_site_joins_again_when_it_has_booted_again(lan):
    guest, work = lan.guest, "/home/ana/train"
    page = (harness.ROOT / "docs/manual/joined-sites.md").read_text()
    (unit,) = re.findall(r"```ini\n(.*?)```", page, re.DOTALL)
    guest.write("/etc/systemd/system/viaduct-join.service", unit)
    home = Home(lan, lan.add("a"), {"via": "join", "ranks": 1}, holds=[7, 12])
    token = home.dir / "state/tokens/edge.token"
    home.wait_for(token.exists)
    guest.write(f"{work}/edge.token", token.read_text()).chmod(0o600)
    guest.switch_on()
    guest.run("useradd ana", "chown -R ana: /home/ana", "loginctl enable-linger ana",
              "systemctl enable viaduct-join", "sync", "systemctl start viaduct-join")

    home.held(7)
    power_cut(guest)
    home.resume(7)
    home.held(12)
    guest.reboot()
    home.resume(12)
    save = home.ends_undisturbed()
    ends_well(lan, "viaduct-join")
    assert guest.run(f"cat {work}/out/save.json") == save
    assert home.first_steps() == [0, 5, 10]
