"""An empty machine is prepared and joined over real SSH, and nothing else reaches it."""
import json
import re

import harness
import pytest
from machines.rig import write_wheel
from machines.training import Training

SECRET = "s3cr3t-value-1234567890"
USES_ALL = """
import os, subprocess, edited, in_place, private, public, twin
with open("data/train/rows.bin", "rb") as rows, open("models/base/weights") as weights:
    print("SEES", os.environ["RANK"], public.VALUE, private.VALUE, twin.VALUE, edited.VALUE,
          in_place.VALUE, len(rows.read()), weights.read(), subprocess.getoutput("private-tool"))
"""


def install_packages(lab):
    """One of each kind: only `public` may come from the index."""
    index, own = lab.cloud.index, lab.folder / "wheels"
    for name in "public", "edited":
        write_wheel(index, name, "1.0", {f"{name}.py": "VALUE = 1\n"})
        write_wheel(index, name, "2.0", {f"{name}.py": "VALUE = 'newer'\n"})
    write_wheel(index, "twin", "1.0", {"twin.py": "VALUE = 'of a stranger'\n"})
    write_wheel(own, "twin", "1.0", {"twin.py": "VALUE = 3\n"})
    write_wheel(own, "private", "1.0", {
        "private.py": "VALUE = 2\ndef main(): print('tool')\n",
        "INFO/entry_points.txt": "[console_scripts]\nprivate-tool = private:main\n"})
    lab.install("--link-mode=copy", "-f", index, "public==1.0", "edited==1.0")
    lab.install("-f", own, "private", "twin")
    packages, = lab.home.glob("venv/lib/*/site-packages")
    (packages / "edited.py").write_text("VALUE = 4\n")
    (packages / "in_place.pth").write_text(f"{lab.host.home}/library\n")
    lab.write({"../library/in_place/__init__.py": "VALUE = 5\n",
               "../library/in_place/local.py": "PASSWORD = 'ignored'\n",
               "../library/in_place/secrets.yaml": "a: b\n", "../library/in_place/.env": "A=b\n",
               "../library/.gitignore": "local.py\n"})
    lab.host.run("git", "init", "-q", "library")


def listening(host):
    return [line.split()[3] for line in host.administer("ss -Hltn").splitlines()
            if not line.split()[3].startswith(("127.", "[::1]", "[::ffff:127."))]


def test_an_empty_machine_gets_all_that_it_needs_and_no_more(lab):
    machine = lab.cloud.machine()
    install_packages(lab)
    lab.write({"data/train/rows.bin": bytes(6_000_000), "data/.hidden": "x", "other.bin": "x",
               "data/cache/mine": "x", "../scratch/weights": "base",
               "../.ssh/config": f"Host gpu\n HostName {machine.address}\n User ubuntu\n"
                                 " ForwardAgent yes\n RemoteForward 2222 localhost:22\n"})
    lab.host.run("sh", "-c", "mkdir work/models && ln -s ~/scratch work/models/base")
    lab.host.start("ssh-agent", "-D", "-a", "agent")
    lab.host.variables.update(SSH_AUTH_SOCK=lab.host.home / "agent", API_TOKEN=SECRET)
    job = Training(lab, {"host": "gpu"}, holds=[4], before=USES_ALL, worker={
        "inputs": ["data", "models/base"], "local": ["data/cache"],
        "env": {"API_TOKEN": "${API_TOKEN}"}})

    plan = json.loads(lab.viaduct("plan", "job.yaml", "--json").stdout)["ssh"]["cloud"]
    assert plan == {"packages": dict.fromkeys(["edited", "private", "public", "twin"], "1.0"),
                    "own_packages": ["in_place/__init__.py"],
                    "inputs": ["data/train/rows.bin", "models/base/weights"]}
    assert "large inputs: data, models/base (2 files, 6.0 MB)" in lab.viaduct("plan", "job.yaml").stdout
    assert re.search(r"ok +site cloud +gpu: .* free in",
                     lab.viaduct("doctor", "job.yaml", "--site", "cloud").stdout)
    assert not [*machine.home.iterdir()]

    job.start().held(4)
    assert listening(lab.host) == [] and {*listening(machine.host)} <= {"0.0.0.0:22", "[::]:22"}
    assert ":2222" not in machine.host.administer("ss -Hltn")
    assert not [*machine.host.path("/tmp").glob("ssh-*")]       # the socket of a forwarded agent
    token = (lab.run_dir / "state/tokens/cloud.token").read_text()
    words = " ".join(word for host in (lab.host, machine.host) for _, line in host.processes()
                     for word in line)
    assert not any(text in words for text in (SECRET, *re.findall(r"\w{32,}", token)))
    assert "site cloud: is connected to gpu" in lab.viaduct("status", "run").stdout
    job.release(4)
    job.ends_undisturbed()

    printed = lab.viaduct("logs", "run").stdout
    assert all(f"SEES {rank} 1 2 3 4 5 6000000 base tool" in printed for rank in (0, 1)), printed
    assert "receives your edited, private, twin (" in job.output()
    names = {path.name for path in machine.home.rglob("*")}
    assert not names & {".hidden", "other.bin", "mine", "secrets.yaml", "id_ed25519", "ca.key"}
    assert not [*machine.home.rglob("in_place/local.py")]
    assert not re.search("warning|notice|error", job.output())
    assert "gpu" not in (lab.run_dir / "spec.yaml").read_text()
    lab.wait_for(lambda: not any("viaduct" in " ".join(line) for host in (lab.host, machine.host)
                                 for _, line in host.processes()))

    # The next run of the project finds all of that there, and none of the first one's saves.
    lab.host.run("rm", "-r", "work/run", "work/out", *lab.notes.glob("job-*-rank-0"))
    for socket in lab.notes.glob("*.socket"):
        socket.unlink()
    job.start().ends_undisturbed()
    assert not re.search("receives|installs", job.output())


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


def test_apply_adds_and_removes_a_site(lab):
    machine = lab.cloud.machine()
    job = Training(lab, holds=[4], before="import signal", first={"name": "lab", "ranks": 1})
    lab.write({"train.py": LASTING})
    job.start().said("TRAINS with 1")
    lab.write({"more.yaml": {**job.spec, "sites": [
        *job.spec["sites"], {"name": "cloud", "via": "ssh", "host": machine.login}]}})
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
    ([], {"setup": "echo no such module >&2; false; true"}, "`setup` has ended with code 1: no such"),
], ids=["no forwarding", "setup fails"])
def test_a_machine_that_cannot_join_stops_the_run(lab, sshd, site, words):
    machine = lab.cloud.machine(sshd=sshd)
    assert words in Training(lab, {"host": machine.login, **site}).start().ends_with(3)


def test_hosts_without_a_shared_folder_are_refused(lab):
    hosts = [lab.cloud.machine(name).login for name in ("first", "second")]
    output = Training(lab, {"host": hosts, "ranks": 2}).start().ends_with(3)
    assert f"{hosts[1]} does not see the files of {hosts[0]}" in output
    assert harness.report(lab.run_dir)["status"] == "stopped"
