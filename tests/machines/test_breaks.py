"""A site over SSH outlives a cut connection, a dead relay, a reboot, and the loss of its files."""
import os
import signal

import harness
import pytest
from machines.training import Training


def kill(host, word):
    pids = [pid for pid, words in host.processes() if word in " ".join(words)]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    assert pids


@pytest.mark.parametrize("how", ["ssh", "relay", "REJECT",
                                 pytest.param("DROP", marks=pytest.mark.full)])
def test_a_broken_connection_returns_without_a_restart(lab, how):
    machine = lab.cloud.machine()
    job = Training(lab, {"host": machine.login}, holds=[4]).start()
    job.held(4)
    if how in ("ssh", "relay"):
        kill(lab.host, "-M -S" if how == "ssh" else "viaduct.machines")
    else:       # the machine's sshd does not learn of it, and keeps the old tunnels
        with lab.cloud.cut(how):
            job.said("cannot reach")
    job.wait_for(lambda: job.output().count("is connected") == 2)
    job.release(4)
    job.ends_undisturbed()
    assert not harness.report(lab.run_dir)["restarts"]
    assert not [*lab.notes.glob("job-began-3-*")] and job.output().count("is prepared") == 1


@pytest.mark.parametrize("how", ["reboot", "emptied", "emptied while it runs"])
def test_a_machine_is_prepared_and_joined_again(lab, how):
    machine = lab.cloud.machine()
    job = Training(lab, {"host": machine.login}, holds=[4]).start()
    job.held(4)
    if how != "emptied while it runs":
        machine.cut_power()
    if how != "reboot":
        (machine.home / "viaduct-runs").rename(lab.folder / "gone")
    if not machine.host:
        machine.boot()
    job.begins_again_at(3)
    job.release(4)
    job.ends_undisturbed()
    assert job.output().count("receives Viaduct") == (1 if how == "reboot" else 2)


def test_a_transfer_continues_after_a_break(lab):
    machine = lab.cloud.machine()
    lab.write({"data/rows": os.urandom(24_000_000)})
    job = Training(lab, {"host": machine.login}, worker={"inputs": ["data"]}).start()
    job.said("installs")
    lab.cloud.router.administer("tc qdisc add dev switch root tbf rate 40mbit burst 64kb latency 1s")

    def arrived_bytes():
        return sum(path.stat().st_size for path in machine.home.rglob("inputs/data/.rows*"))

    def sent_bytes():
        return int(lab.host.administer("ip -j -s link show wan").split('"tx":{"bytes":')[1].split(",")[0])

    job.wait_for(lambda: arrived_bytes() > 14_000_000)
    kill(lab.host, "-M -S")
    before_bytes = sent_bytes()
    job.ends_undisturbed()
    assert (machine.run_folder() / "work/data/rows").read_bytes() == (lab.work / "data/rows").read_bytes()
    assert sent_bytes() - before_bytes < 16_000_000 and job.output().count("receives Viaduct") == 1


def test_a_resume_needs_only_the_copy_of_the_spec_and_brings_new_inputs(lab):
    machine = lab.cloud.machine()
    lab.write({"data/old": bytes(5_000_000), "data/both": "1"})
    job = Training(lab, {"host": machine.login}, holds=[4], worker={"inputs": ["data"]}).start()
    job.held(4)
    lab.viaduct("stop", "run")
    job.ends_with(0)
    (lab.work / "data/old").rename(lab.work / "data/new")
    lab.write({"data/both": "22"})
    job.start("--resume", spec="run/spec.yaml").begins_again_at(3)
    job.release(4)
    job.ends_undisturbed()
    data = machine.run_folder() / "work/data"
    assert sorted(os.listdir(data)) == ["both", "new"] and (data / "both").read_text() == "22"

    elsewhere = lab.viaduct("run", "run/spec.yaml", "--dir", "other", check=False)
    assert elsewhere.returncode == 2 and "does not name the machine" in elsewhere.stderr


def test_a_drained_site_stays_away_until_the_user_calls_it(lab):
    machine = lab.cloud.machine()
    job = Training(lab, {"host": machine.login}, holds=[4]).start()
    job.held(4)
    lab.viaduct("drain", "run", "--site", "cloud")
    job.said("has left the run")
    job.wait_for(lambda: not [*machine.host.processes()])
    lab.viaduct("relay", "run")
    job.begins_again_at(3)
    job.release(4)
    job.ends_undisturbed()
