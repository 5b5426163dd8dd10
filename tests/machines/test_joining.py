"""Other ways to a machine over SSH, changes of the sites, and machines that cannot take part."""
import re

import harness
import pytest
from machines.training import Training


def test_setup_replaces_the_install_and_paths_stay_text(lab):
    machine = lab.cloud.machine(sshd=["Port 22", "GatewayPorts yes"])
    folder = "~/it's;`id`&*"
    machine.host.run("sh", "-c", "mkdir modules && echo 'VALUE = 7' >modules/theirs.py")
    lab.write({"da ta/$(touch x)\n-*.bin": bytes(5_000_000)})
    before = "import os, theirs; print('SEES', theirs.VALUE, os.listdir('da ta'))"
    lab.write({"../modules/site-packages/theirs.py": "VALUE = 7\n"})
    job = Training(lab, {"host": f"{machine.login}:22", "folder": folder,
                         "setup": 'echo noise\nexport PYTHONPATH="$HOME/modules"'},
                   before=before, worker={"inputs": ["da ta"]})
    job.start(env={"PYTHONPATH": lab.host.home / "modules/site-packages"}).ends_undisturbed()
    assert lab.viaduct("logs", "run").stdout.count(r"SEES 7 ['$(touch x)\n-*.bin']") == 2
    assert {path.name for path in machine.home.iterdir()} == {"modules", folder[2:]}
    assert not [*machine.home.rglob("uv")] and not [*machine.home.rglob("x")]


def test_a_long_preparation_gets_no_warning(lab):
    gate = lab.notes / "gate"
    job = Training(lab, {"host": lab.cloud.machine().login,
                         "setup": f"until [ -e {gate} ]; do sleep .1; done"}).start()
    job.wait_for(lambda: any("is away" in path.read_text()
                             for path in lab.run_dir.glob("events.jsonl")))
    gate.touch()
    job.ends_undisturbed()
    assert "warning" not in job.output()


def test_two_hosts_share_a_folder_behind_a_jump_host(lab):
    first = lab.cloud.machine("first")
    second, jump = lab.cloud.machine("second", home=first.home), lab.cloud.machine("jump")
    lab.write({"../.ssh/config": f"Host {second.address}\n ProxyJump {jump.login}\n"})
    job = Training(lab, {"host": [first.login, second.login], "ranks": 2}).start()
    job.ends_undisturbed()
    assert job.output().count("receives Viaduct") == 1
    assert f"from {jump.address}" in (lab.folder / "log/sshd-second.out").read_text()


def test_a_connection_that_the_user_has_opened_serves_when_no_key_does(lab):
    machine = lab.cloud.machine()
    lab.write({"../.ssh/config": "ControlMaster auto\nControlPath ~/.ssh/%C\nControlPersist yes\n"})
    lab.host.run("sh", "-c", f"ssh {machine.login} true >/dev/null 2>&1 && rm .ssh/id_ed25519")
    Training(lab, {"host": machine.login}).start().ends_undisturbed()
    lab.host.run("ssh", "-O", "check", machine.login)


def test_an_open_gateway_is_taken_before_ssh(lab):
    machine = lab.cloud.machine()
    lab.host.administer("iptables -F")
    machine.host.administer("iptables -F OUTPUT")
    job = Training(lab, {"host": machine.login}, holds=[4], coordinator={"door": "lab"}, first={
        "name": "lab", "ranks": 1, "door": "0.0.0.0:7443", "door_address": "198.51.100.2:7443"})
    job.start().held(4)
    callers = lab.host.administer("ss -Htn state established sport = :7443")
    assert callers.count(machine.address) > 5
    job.release(4)
    job.ends_undisturbed()


def test_an_encrypted_run_brings_its_key_and_age(lab):
    machine = lab.cloud.machine()
    machine.host.administer("mount --bind /dev/null /usr/bin/age")
    lab.host.run("age-keygen", "-o", "key")
    job = Training(lab, {"host": machine.login}, holds=[4], encryption={"key": "../key"}).start()
    job.held(4)
    key, = machine.host.path("/dev/shm").glob("keys-*/*")
    assert key.stat().st_mode & 0o077 == 0
    job.release(4)
    job.ends_with(0)
    copies = [*machine.run_folder().glob("site/ckpt/cloud/step-*12/state-*")]
    assert copies and all(path.suffix == ".age" for path in copies)
    secret = (lab.home / "key").read_text().split()[-1]
    found = machine.host.run("grep", "-rlF", secret, ".", "/dev/shm", "/tmp", check=False)
    assert found.stdout == ""


def test_apply_adds_and_removes_a_site(lab):
    machine = lab.cloud.machine()
    job = Training(lab)
    lab.write({"train.py": LASTING})
    job.start().said("TRAINS with 1")
    lab.write({"more.yaml": {**job.spec, "sites": [
        *job.spec["sites"], {"name": "cloud", "via": "ssh", "host": machine.login}]}})
    by_login = lab.viaduct("apply", "run", "more.yaml", "--by", "ana", check=False)
    assert by_login.returncode == 5 and "only a command on the run's own machine" in by_login.stderr
    applied = lab.viaduct("apply", "run", "more.yaml")
    assert "viaduct join" not in applied.stderr
    job.said("TRAINS with 2")

    other = lab.viaduct("apply", "run", "more.yaml", "sites.1.host=other", check=False)
    assert other.returncode == 2 and "cannot change while the run is live" in other.stderr
    lab.viaduct("apply", "run", "job.yaml")
    job.said("site cloud: has left the run")
    job.wait_for(lambda: not [*machine.host.processes()])
    lab.viaduct("stop", "run")
    job.ends_with(0)
    assert "error" not in job.output()


LASTING = """
import os, time, ranks
step = int(open("out/step").read()) if os.path.exists("out/step") else 0
print("TRAINS with", ranks.size)
while True:
    ranks.step()
    step += 1
    time.sleep(0.05)
    if step % 10 == 0 and ranks.rank == 0:
        os.makedirs("out", exist_ok=True)
        with open("out/step", "w") as file:
            file.write(str(step))
    ranks.barrier()
"""


# ---- what stops a run before the transfers ----
def _small_disk(lab, machine):
    machine.host.administer(f"mount -t tmpfs -o size=50m,uid={machine.host.user.uid} tmpfs "
                            f"{machine.host.home}")


def _no_python(lab, machine):
    machine.host.administer("mount --bind /dev/null $(realpath /usr/bin/python3)")


@pytest.mark.parametrize(("spoil", "site", "words"), [
    (_small_disk, {"gpus": 2}, r"has 52.4 MB free, and the run needs .* shows 0 GPUs"),
    (lambda lab, _: (lab.home / ".ssh/known_hosts").unlink(), {}, "Host key verification failed"),
    (lambda lab, _: (lab.home / ".ssh/id_ed25519").unlink(), {}, "Permission denied"),
    (_no_python, {}, "cannot run python3"),
], ids=["disk and GPUs", "unknown key", "no login", "no Python"])
def test_an_unfit_machine_stops_the_run_before_any_transfer(lab, spoil, site, words):
    machine = lab.cloud.machine()
    lab.write({"../.ssh/config": "StrictHostKeyChecking no\n"})
    spoil(lab, machine)
    job = Training(lab, {"host": machine.login, **site})
    doctor = lab.viaduct("doctor", "job.yaml", "--site", "cloud", check=False)
    assert doctor.returncode == 1 and re.search(words.split(".*")[0], doctor.stdout)
    output = job.start().ends_with(3)
    assert re.search(f"site cloud: error: .*{words}", output) and "receives" not in output, output
    assert re.search(words, lab.viaduct("status", "run").stdout)
    assert not [*machine.host.path().iterdir()]


@pytest.mark.parametrize(("sshd", "site", "words"), [
    (["DisableForwarding yes"], {}, "its sshd forwards no sockets"),
    ([], {"setup": "echo no module >&2; false; true"}, "`setup` has ended with code 1: no module"),
], ids=["no forwarding", "setup fails"])
def test_a_machine_that_cannot_join_stops_the_run(lab, sshd, site, words):
    machine = lab.cloud.machine(sshd=sshd)
    assert words in Training(lab, {"host": machine.login, **site}).start().ends_with(3)


def test_hosts_without_a_shared_folder_are_refused(lab):
    hosts = [lab.cloud.machine(name).login for name in ("first", "second")]
    output = Training(lab, {"host": hosts, "ranks": 2}).start().ends_with(3)
    assert f"{hosts[1]} does not see the files of {hosts[0]}" in output
    assert harness.report(lab.run_dir)["status"] == "stopped"
