"""With a mock provider: no machine is forgotten, and none is released with the only copy."""
import os
import random
import re
import signal
import time

import harness
import pytest
from machines.rig import RENT
from machines.training import Training

HUB = {"name": "hub", "ranks": 0}


def renting(lab, site=(), holds=(4,), **rent):
    more = {key: rent.pop(key) for key in ("first", "before", "worker") if key in rent}
    return Training(lab, {"rent": {**RENT, **rent}, **dict(site)}, holds=holds, **more)


def verbs(lab):
    return [verb for verb, _ in lab.cloud.calls]


def only_machine(lab):
    machine, = lab.cloud.rented.values()
    return machine


def kill_viaduct(lab, spares_commands=True):
    for _ in range(3):
        for pid, words in lab.host.processes():
            if not (spares_commands and "VIADUCT_COMMAND_TEXT" in " ".join(words)):
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass


def test_a_machine_is_started_used_emptied_of_its_results_and_released(lab):
    before = "import os; os.environ['RANK'] == '1' and open('models/tuned', 'w').write('mine')"
    lab.write({"models/base": bytes(5_000_000)})
    job = renting(lab, before=before, worker={"inputs": ["models"]}).start()
    job.held(4)
    name, = lab.cloud.rented
    assert f"machine {name} is not released" in lab.viaduct("status", "run").stdout
    machine = only_machine(lab)
    assert not machine.host.run("sh", "-c", "! grep -r VIADUCT_MACHINE viaduct-runs/*/site").stdout
    assert not (lab.home / ".ssh/known_hosts").exists()
    job.release(4)
    job.ends_undisturbed()
    assert lab.cloud.calls == [("start", name), ("release", name)]
    fetched = lab.run_dir / "fetched" / name
    assert [path.name for path in (fetched / "files").rglob("*")] == ["models", "tuned"]
    assert not (fetched / "ckpt").exists() and (fetched / "site/log").exists()
    assert "not released" not in lab.viaduct("status", "run").stdout
    assert not re.search("warning|notice|error|keeps machine", job.output())


def test_a_lost_machine_is_released_and_replaced_up_to_the_limit(lab):
    job = renting(lab, holds=[4, 7], patience="3s", replacements=2)
    lab.cloud.answers["start"].append("echo no capacity >&2; exit 1")
    job.start().held(4)
    assert "rent.start has ended with code 1: no capacity; replaces it (1 of 2)" in job.output()
    with lab.cloud.cut("REJECT"):
        job.wait_for(lambda: verbs(lab).count("release") == 2)
    job.begins_again_at(3)
    job.release(4)
    job.held(7)
    with lab.cloud.cut("REJECT"):
        assert "rent.replacements (2) allows no other machine" in job.ends_with(3)
    assert verbs(lab) == ["start", "release"] * 3 and not lab.cloud.rented

    job.start("--resume").begins_again_at(6)
    job.release(7)
    job.ends_undisturbed()
    assert not lab.cloud.rented


def test_a_warning_makes_the_site_leave_and_brings_another_machine(lab):
    job = renting(lab, {"leave_when": "test -e ~/warning"}).start()
    job.held(4)
    (only_machine(lab).home / "warning").touch()
    job.begins_again_at(3)
    job.release(4)
    job.ends_undisturbed()
    assert verbs(lab) == ["start", "release"] * 2


def test_an_idle_machine_is_released_after_a_kill_of_the_run(lab):
    job = renting(lab, idle="2s").start()
    job.held(4)
    job.process.kill()
    lab.wait_for(lambda: "release" in verbs(lab) and not lab.cloud.rented)
    assert verbs(lab) == ["start", "release"]


def test_the_only_save_of_a_hub_is_fetched_and_given_to_the_next_machine(lab):
    job = renting(lab, {"ranks": 2}, first=HUB).start()
    job.held(4)
    lab.viaduct("stop", "run")
    assert "fetched it to" in job.ends_with(0) and not lab.cloud.rented
    job.start("--resume").begins_again_at(3)
    job.release(4)
    job.ends_undisturbed()
    assert not lab.cloud.rented


def test_a_silent_machine_with_the_only_save_is_kept_until_it_answers(lab):
    job = renting(lab, {"ranks": 2}, first=HUB, patience="2s").start()
    job.held(4)
    name, = lab.cloud.rented
    with lab.cloud.cut("REJECT"):
        job.said(f"keeps machine {name}")
        stop = lab.viaduct("stop", "run", check=False)
        assert stop.returncode == 75 and "may cost money" in stop.stderr
        job.ends_with(75)
        assert f"{name} is not released: it may have the only copy" in \
            lab.viaduct("status", "run").stdout
        assert lab.viaduct("clean", "run", "--remove", "run", "--force", check=False).returncode
    assert verbs(lab) == ["start"]

    lab.host.run("cp", "-a", "work/run", "work/copy")       # a copy has no claim to the machine
    lab.viaduct("stop", "copy", check=False)
    assert verbs(lab) == ["start"]

    lab.viaduct("stop", "run")
    assert not lab.cloud.rented and [*lab.run_dir.glob(f"fetched/{name}/ckpt/cloud/step-*3")]


def test_a_failed_release_is_named_and_tried_again(lab):
    lab.cloud.answers["release"] += ["echo expired login >&2; exit 9"] * 1000
    job = renting(lab, holds=[]).start()
    assert "rent.release has ended with code 9: expired login" in job.ends_with(75)
    assert "to release, run: viaduct stop" in lab.viaduct("status", "run").stdout
    lab.cloud.answers["release"].clear()
    job.start("--resume").ends_with(0)
    assert not lab.cloud.rented


def test_a_host_whose_release_has_failed_is_not_released_under_the_resumed_run(lab):
    machine, gate = lab.cloud.machine(), lab.notes / "may-release"
    job = Training(lab, {"host": machine.login, "ranks": 2,
                         "rent": {"release": f"test -e {gate} && rm {gate}"}},
                   holds=[4, 7], first=HUB).start()
    job.held(4)
    lab.viaduct("stop", "run", check=False)
    job.ends_with(75)
    gate.touch()
    job.start("--resume").begins_again_at(3)
    job.release(4)
    job.held(7)
    assert gate.exists() and len([*lab.run_dir.glob("state/machines/*.rented")]) == 1
    lab.viaduct("stop", "run")
    assert not gate.exists() and [*lab.run_dir.glob("fetched/*/ckpt/cloud/step-*6")]


def test_one_living_host_is_enough_to_fetch_the_save(lab):
    first = lab.cloud.machine("first")
    second = lab.cloud.machine("second", home=first.home)
    job = Training(lab, {"host": [first.login, second.login], "ranks": 2,
                         "rent": {"release": "touch released", "patience": "3s"}},
                   holds=[4], first=HUB).start()
    job.held(4)
    first.host.administer("iptables -I INPUT -p tcp --dport 22 -j REJECT --reject-with tcp-reset")
    job.ends_with(3)
    assert (lab.work / "released").exists() and [*lab.run_dir.glob("fetched/*/ckpt/*/step-*3")]


def test_a_stop_releases_the_machine_of_a_killed_service(lab):
    job = renting(lab).start("--managed")
    job.said("is prepared")
    kill_viaduct(lab)
    lab.viaduct("stop", "run")
    assert verbs(lab) == ["start", "release"]


def test_no_machine_is_rented_if_a_tool_is_missing_here(lab):
    lab.host.administer("mount --bind /dev/null /usr/bin/rsync")
    assert "your own machine lacks rsync" in renting(lab).start().ends_with(3)
    assert not lab.cloud.calls


def test_a_start_that_outlives_viaduct_is_awaited_before_the_release(lab):
    gate = lab.notes / "gate"
    job = renting(lab, start=f"touch {gate}.near; until [ -e {gate} ]; do sleep .1; done; "
                             + RENT["start"])
    job.start().wait_for((lab.notes / "gate.near").exists)
    kill_viaduct(lab)
    stop = lab.start("stop", "run")
    record, = lab.run_dir.glob("state/*/*.rented")
    lab.wait_for(lambda: '"is_leaving": true' in record.read_text())
    gate.touch()
    lab.wait_for(lambda: stop.poll() is not None)
    assert (stop.returncode, verbs(lab), lab.cloud.rented) == (0, ["start", "release"], {})


def test_a_deleted_run_directory_releases_its_machine(lab):
    job = renting(lab).start()
    job.held(4)
    job.process.kill()
    lab.wait_for(lambda: not any("coordinator" in words for _, words in lab.host.processes()))
    lab.host.run("rm", "-rf", "work/run")
    lab.wait_for(lambda: not lab.cloud.rented)
    assert not lab.run_dir.exists()


# Lines of the relay. The other turns kill Viaduct while a stopped run gives its machine back.
MOMENTS = ["starts machine", "receives Viaduct", "is prepared", "is connected"]


@pytest.mark.parametrize("turn", [
    0, *(pytest.param(turn, marks=pytest.mark.full) for turn in range(1, 24))])
def test_a_kill_at_any_moment_loses_no_machine_and_no_save(lab, seed, turn):
    chance = random.Random(f"{seed} {turn}")
    is_hub = turn % 2 == 0
    job = renting(lab, {"ranks": 2}, patience="20s", **{"first": HUB} if is_hub else {})
    unsaved = []

    def newest(*folders):
        return max((int(path.name[5:]) for folder in folders
                    for path in folder.glob("**/ckpt/*/step-*[0-9]")
                    if (path / "manifest.json").exists()), default=0)

    lab.cloud.before_release = lambda machine: unsaved.append(
        newest(machine.home) > newest(lab.run_dir))
    job.start()
    moment = [None, None, *MOMENTS][turn // 2 % 6]
    if not moment:
        job.held(4)
        lab.start("stop", "run")
        lab.wait_for((lab.run_dir / "state/machines/ended").exists)
    else:
        lab.wait_for(lambda: moment in "".join(
            path.read_text() for path in lab.run_dir.glob("log/relay.out")))
    time.sleep(chance.uniform(0, 2))
    kill_viaduct(lab, spares_commands=chance.random() < 0.5)
    job.release(4)
    if chance.random() < 0.5:
        lab.viaduct("stop", "run", check=False)
    else:
        job.start("--resume").ends_undisturbed()
    assert not lab.cloud.rented and not any(unsaved), lab.story()
    assert not [*lab.run_dir.glob("state/machines/*.rented")]
    assert harness.report(lab.run_dir)["status"] != "failed"
