"""A site over SSH outlives a cut connection, a dead relay, a reboot, and the loss of its files."""
import contextlib
import json
import os
import signal

import harness
import pytest
from cluster import host as cluster_host
from machines.rig import write_wheel
from machines.training import Training


def kill(host, word, number=signal.SIGKILL):
    pids = [pid for pid, words in host.processes() if word in " ".join(words)]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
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


@pytest.mark.parametrize("how", ["reboot", "emptied", "emptied without a reboot"])
def test_a_machine_is_prepared_and_joined_again(lab, how):
    machine = lab.cloud.machine()
    job = Training(lab, {"host": machine.login}, holds=[4]).start()
    job.held(4)
    if how != "emptied without a reboot":
        machine.cut_power()
    else:       # ranks that lose their folder stop the run, as at any site
        kill(machine.host, "viaduct-runs", signal.SIGSTOP)
    if how != "reboot":
        (machine.home / "viaduct-runs").rename(lab.folder / "gone")
    if machine.host:
        kill(machine.host, "viaduct-runs")
    else:
        machine.boot()
    job.begins_again_at(3)
    job.release(4)
    job.ends_undisturbed()
    assert job.output().count("receives Viaduct") == (1 if how == "reboot" else 2)


def test_a_new_machine_gets_the_packages_of_the_run_and_not_those_of_today(lab):
    machine = lab.cloud.machine()
    lab.install(write_wheel(lab.folder / "wheels", "tool", "1.0", {"tool.py": "VALUE = 1"}))
    lab.write({"../library/own.py": "VALUE = 2"})
    job = Training(lab, {"host": machine.login}, holds=[4],
                   before="import own, tool; print('SEES', tool.VALUE, own.VALUE)")
    job.start(env={"PYTHONPATH": lab.host.home / "library"}).held(4)
    lab.write({"../library/own.py": "VALUE = 'edited'"})
    lab.viaduct("relay", "run", env={"PATH": cluster_host.PATH})       # another Python
    machine.cut_power()
    (machine.home / "viaduct-runs").rename(lab.folder / "gone")
    machine.boot()
    job.begins_again_at(3)
    assert "SEES 1 2" in (machine.run_folder() / "site/log/worker-cloud-0.out").read_text()


def test_a_transfer_continues_after_a_break(lab):
    machine = lab.cloud.machine()
    rows = os.urandom(24_000_000)
    lab.write({"data/rows": rows, "data/more": bytes(len(rows) + 1)})
    job = Training(lab, {"host": machine.login}, worker={"inputs": ["data"]}).start()
    job.said("installs")
    lab.cloud.router.administer("tc qdisc add dev switch root tbf rate 80mbit burst 64k latency 1s")

    def arrived_bytes():
        return sum(path.stat().st_size for path in machine.home.rglob("inputs/data/.rows*"))

    def sent_bytes():
        link, = json.loads(lab.host.administer("ip -j -s link show wan"))
        return link["stats64"]["tx"]["bytes"]

    job.wait_for(lambda: arrived_bytes() > 16_000_000)
    kill(lab.host, "/1 -- ")        # only the second connection
    before_bytes = sent_bytes()
    job.ends_undisturbed()
    assert (machine.run_folder() / "work/data/rows").read_bytes() == rows
    assert sent_bytes() - before_bytes < len(rows) + 4_000_000
    assert job.output().count("receives Viaduct") == 1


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
