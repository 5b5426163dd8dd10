"""Viaduct's own waits, locks and databases in a run directory that several hosts see by NFS.

Each lookup is made once and must be right at once, so no test passes because a cache has expired.
"""
import contextlib
import json
import os
import re
import signal
import sqlite3
import subprocess
import threading

import harness
import pytest
from cluster import rig
from cluster.job import Job

from viaduct.common import fresh

READERS = ("table", "stream", "json")
TRAINS = """
import time, ranks
while not any(ranks.step((ranks.notes / "end").exists())):     # all end in the same step
    time.sleep(0.2)
"""
SAVES_SLOWLY = "import signal\nsignal.signal(signal.SIGTERM, lambda *_: None)" + TRAINS


@pytest.fixture(scope="module")
def hosts(program):
    """One cluster for the tests of single operations. On real NFS 3, its locks stay local."""
    with rig.Cluster() as started:
        for host in (started.login, *started.nodes) if started.nfs_version == "3" else ():
            host.administer(f"umount {host.home}",
                            f"mount -t nfs -o vers=3,nolock server:{started.export} {host.home}")
            assert "nolock" in host.administer("cat /proc/mounts")
        yield started


@pytest.fixture
def folder(hosts, request):
    """Its name below the home of each host."""
    name = request.node.name.replace("[", "-").rstrip("]")
    hosts.login.run("mkdir", "-p", f"{name}/state")
    return name


def files(host, *words):
    done = host.run(harness.driver("files_driver"), *words, check=False)
    return done.stdout.strip() if done.returncode == 0 else None


def publish(host, path, text):
    host.path(f"{path}.new").write_text(text)
    host.path(f"{path}.new").replace(host.path(path))


@pytest.mark.parametrize("way", [*READERS, "python"])
def test_a_host_reads_what_another_has_just_written(hosts, folder, way):
    writer, reader = hosts.nodes
    path = f"{folder}/state/address"

    def read():
        if way != "python":
            return files(reader, way, path)
        with contextlib.suppress(FileNotFoundError):
            return fresh.read_text(reader.path(path))
        return None

    assert read() is None and read() is None    # the client remembers it from the second time on
    publish(writer, path, "[1]")
    assert read() == read() == "[1]"
    os.link(writer.path(path), writer.path(f"{folder}/kept"))   # so the old file is never stale
    assert read() == "[1]"
    publish(writer, path, "[22]")
    assert read() == read() == "[22]"
    writer.run("sh", "-c", f"mv {folder} {folder}.old && mkdir -p {folder}/state")
    assert read() is None
    publish(writer, path, "[3]")
    assert read() == "[3]"


@pytest.mark.parametrize("way", ["access", "stat", "unlink"])
def test_a_host_finds_and_misses_a_file_at_once(hosts, folder, way):
    writer, reader = hosts.nodes
    path = f"{folder}/state/stop"
    assert files(reader, way, path) is None and files(reader, way, path) is None
    writer.run("touch", path)
    assert files(reader, way, path) is not None
    (hosts.export / path).unlink(missing_ok=way == "unlink")
    assert files(reader, way, path) is None


def test_a_file_that_is_replaced_all_the_time_is_read_whole(hosts, folder):
    path, done = f"{folder}/report.json", threading.Event()
    publish(hosts.login, path, "[1]")

    def replace():      # on the server: a client that has the file open first renames it away
        final, draft = hosts.export / path, hosts.export / f"{path}.new"
        while not done.wait(0.01):
            draft.write_text("[1]" if final.stat().st_size > 3 else "[123456]")
            draft.replace(final)

    writer = threading.Thread(target=replace)
    writer.start()
    try:
        read = hosts.nodes[0].run(harness.driver("files_driver"), "read-often", path).stdout
    finally:
        done.set()
        writer.join()
    assert set(read.split()) == {"[1]", "[123456]"}


def on_all_hosts(hosts, *words):
    started = [host.start(harness.driver("files_driver"), *words, host.name)
               for host in (hosts.login, *hosts.nodes)]
    hosts.wait_for(lambda: None not in [each.poll() for each in started])
    assert not any(each.returncode for each in started), hosts.story()


def test_no_host_overwrites_a_line_of_another(hosts, folder):
    on_all_hosts(hosts, "append", f"{folder}/state/scripts")
    assert len(set((hosts.export / folder / "state/scripts").read_text().split())) == 3 * 40


def test_no_revocation_is_lost(hosts, folder):
    on_all_hosts(hosts, "revoke", folder)
    listed = (hosts.export / folder / "state/access").read_text()
    assert all(f"{host}-{n}" in listed for host in ("login", "n0", "n1") for n in range(10))


def test_no_change_of_the_registry_is_lost(hosts, folder):
    on_all_hosts(hosts, "registry", f"{folder}/registry.db")
    with contextlib.closing(sqlite3.connect(hosts.export / folder / "registry.db")) as db:
        assert db.execute("SELECT count(*) FROM standing").fetchone() == (3 * 40,)
        assert db.execute("PRAGMA integrity_check").fetchone() == ("ok",)


def test_a_host_with_a_folder_as_lock_respects_posix_locks(cluster):
    """The model is FUSE with working locks. On the server, the registry has only POSIX locks."""
    on_server = cluster.export / "registry.db"
    assert files(cluster.login, "registry", on_server) == ""
    users = [(cluster.login, on_server)] * 3 + [(node, on_server.name) for node in cluster.nodes]
    started = [host.start(harness.driver("files_driver"), "registry", path) for host, path in users]
    cluster.wait_for(lambda: None not in [each.poll() for each in started])
    assert not any(each.returncode for each in started), cluster.story()
    with contextlib.closing(sqlite3.connect(on_server)) as db:
        assert db.execute("SELECT count(*) FROM standing").fetchone() == (6 * 40,)


def test_a_host_reads_a_certificate_that_has_just_arrived(hosts, folder):
    writer, reader = hosts.nodes
    assert files(writer, "issue", f"{folder}/made") == ""
    assert files(reader, "certificate", f"{folder}/state") is None
    assert files(reader, "certificate", f"{folder}/state") is None
    writer.run("sh", "-c", f"mv {folder}/made/* {folder}/state")
    assert files(reader, "certificate", f"{folder}/state") == ""


def test_a_checkpoint_is_removed_while_its_host_reads_it(hosts, folder):
    host, step = hosts.nodes[0], f"{folder}/state/step-00000001"
    for _ in range(3):
        host.run("sh", "-c", f"mkdir -p {step}/files && echo 1 >{step}/files/model")
        assert files(host, "remove", step, f"{step}/files/model") == ""
        assert not (hosts.export / step).exists()
        hosts.wait_for(lambda: not any(files for *_, files in os.walk(hosts.export / folder)))
    assert len(os.listdir(hosts.export / folder / "state")) == 1    # hidden folders do not pile up


class Leader(contextlib.AbstractContextManager):
    """host None: the NFS server, for which the log lies on a local disk."""

    def __init__(self, hosts, host, path):
        words = [harness.driver("files_driver"), "lead"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        self._process = (host.popen(*words, path, **pipes) if host else hosts.login.popen(
            *words, hosts.export / path, **pipes))

    def append(self, number):
        print(number, file=self._process.stdin)
        return self._process.stdout.readline().strip()

    def __exit__(self, *_):
        self._process.communicate()


@pytest.mark.parametrize("first, second", [(0, 1), (None, 0), (0, None)])
def test_only_the_newest_coordinator_writes_the_log(hosts, folder, first, second):
    path = f"{folder}/decisions.db"
    first, second = (None if at is None else hosts.nodes[at] for at in (first, second))
    with Leader(hosts, first, path) as old:
        assert old.append(1) == "1"
        assert files(hosts.login, "replay", hosts.export / path) == "1"     # on the server
        assert old.append(2) == "2"
        with Leader(hosts, second, path) as new:
            assert new.append(3) == "3"
            assert "a newer coordinator controls this run" in old.append(4)
            assert new.append(5) == "5"
    assert files(hosts.login, "replay", path).split() == ["1", "2", "3", "5"]


def alone(cluster, source=TRAINS):
    """A job of the cluster's site only."""
    job = Job(cluster, source, node_ranks=1)
    job.spec["sites"] = job.spec["sites"][:1]
    del job.spec["coordinator"], job.spec["sites"][0]["door_address"]
    return job


def test_the_login_node_shows_and_stops_a_job(cluster):
    job = alone(cluster)

    def viaduct(*words):
        return cluster.login.run("viaduct", *words, cwd=job.name, check=False)

    job.submit()
    job.wait_for(lambda: harness.report(job.run_dir).get("steps", 0) > 0)
    shown = viaduct("status", "run").stdout
    assert shown.startswith(f"running: Slurm job {job.number} ") and "  step " in shown, shown
    job.wait_for(lambda: viaduct("stop", "run").returncode != 75)
    shown = viaduct("status", "run").stdout
    assert ": stopped\n" in shown and "viaduct stop of alice (uid 4321) on login" in shown, shown
    job.wait_for(lambda: not cluster.slurm.ask("squeue", "-h"))     # and it is not requeued

    cluster.slurm.ask("scontrol", "update", "PartitionName=main", "State=DOWN")
    job.submit()
    assert viaduct("status", "run").stdout.startswith(f"queued: Slurm job {job.number} has not")
    shown = json.loads(viaduct("status", "run", "--json").stdout)
    assert (shown["phase"], shown["slurm_job"]) == ("stopped", int(job.number))
    refused = viaduct("stop", "run")
    assert refused.returncode == 6 and f"scancel {job.number}" in refused.stderr

    cluster.slurm.ask("scontrol", "update", "PartitionName=main", "State=UP")
    job.wait_for(lambda: harness.report(job.run_dir)["status"] == "running")
    cluster.slurm.ask("scontrol", "requeue", job.number)
    job.wait_for(lambda: cluster.slurm.job(job.number)["JobState"] == "PENDING")
    assert viaduct("status", "run").stdout.startswith(f"queued: Slurm job {job.number} has not")
    (cluster.notes / "end").touch()
    cluster.slurm.start_again(job.number)
    job.wait_for(lambda: cluster.slurm.job(job.number)["JobState"] == "COMPLETED")
    assert ": completed\n" in viaduct("status", "run").stdout


def test_the_login_node_names_the_site_that_a_job_waits_for(cluster):
    job = Job(cluster, TRAINS, node_ranks=1)

    def status(*more):
        return cluster.login.run("viaduct", "status", f"{job.name}/run", *more, check=False).stdout

    job.submit()
    job.wait_for(lambda: re.search(r"waiting for .*cloud", status()))
    job.join()
    job.wait_for(lambda: harness.report(job.run_dir).get("steps", 0) > 0)
    with cluster.link_paused():
        job.wait_for(lambda: "waiting for cloud (" in status())
        assert [each["name"] for each in json.loads(status("--json"))["sites"]
                if each["awaited"]] == ["cloud"]


def test_all_hosts_see_that_a_joined_slurm_job_lives(cluster):
    login, job = cluster.login, Job(cluster, TRAINS, node_ranks=1)
    job.spec.update(coordinator={"door": "hub"}, sites=[
        {"name": "hub", "ranks": 0, "door": "login:7443"},
        {"name": "onprem", "via": "join", "ranks": 1, "token": "reusable"}])
    job.install(login, job.name)

    def viaduct(host, *words):
        return host.run("viaduct", *words, cwd=job.name, check=False)

    login.start("viaduct", "run", "job.yaml", "--dir", "run", cwd=job.name)
    job.wait_for((job.run_dir / "state/tokens/onprem.token").exists)
    joins = "--token", "run/state/tokens/onprem.token", "--dir", f"{login.home}/job/site"
    script = viaduct(login, "slurm", "render", "job.yaml", "--site", "onprem", *joins).stdout
    login.path("job/site.sh").write_text(script)
    cluster.slurm.ask("scontrol", "ping")
    number = login.run("sbatch", "--parsable", "site.sh", cwd=job.name, env=job.variables).stdout
    job.wait_for(lambda: harness.report(job.run_dir).get("steps", 0) > 0)
    for host in login, *cluster.nodes:
        job.wait_for(lambda at=host: "\nrunning  step" in viaduct(at, "status", "site").stdout)
    second = viaduct(login, "join", *joins)
    assert second.returncode == 6 and "already running" in second.stderr, second.stderr
    cluster.slurm.ask("scancel", number.strip())
    job.wait_for(lambda: "rejoin with" in viaduct(login, "status", "site").stdout)


def test_a_stop_holds_while_the_job_saves_for_its_time_limit(cluster):
    job = alone(cluster, SAVES_SLOWLY)
    job.submit()
    job.wait_for(lambda: harness.report(job.run_dir).get("steps", 0) > 0)
    cluster.slurm.ask("scancel", "--batch", "--signal=USR1", job.number)
    job.wait_for((job.run_dir / "state/stop").exists)
    stop = cluster.login.start("viaduct", "stop", "run", cwd=job.name)
    job.wait_for((job.run_dir / "state/held").exists)
    (cluster.notes / "end").touch()
    job.wait_for(lambda: stop.poll() is not None and not cluster.slurm.ask("squeue", "-h"))
    assert stop.returncode == 0, job.story()
    assert cluster.slurm.job(job.number)["Restarts"] == "0"
    assert harness.report(job.run_dir)["status"] == "stopped"


def start_waiting_program(host, *more):
    """Without Slurm. The program prints LAST and ends when the notes have a file `end`."""
    host.path("train.py").write_text(
        "import os, time\nprint('FIRST', flush=True)\n"
        "while not os.path.exists(os.environ['CLUSTER_NOTES'] + '/end'):\n"
        "    time.sleep(0.1)\nprint('LAST')\n")
    host.path("job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "job", "parallel": "torchrun", "checkpoint": {"folder": "out"},
        "worker": {"program": "train.py", "resume_args": []},
        "sites": [{"name": "a", "ranks": 1}]}))
    return host.start("viaduct", "run", "job.yaml", "--dir", "run", *more)


def test_a_stop_names_a_job_that_is_still_queued(cluster):
    start_waiting_program(cluster.nodes[0])
    cluster.wait_for(lambda: harness.report(cluster.export / "run").get("status") == "running")
    cluster.login.run("sh", "-c", "mkdir -p run/slurm && echo 99 >run/slurm/id")
    stop = cluster.login.run("viaduct", "stop", "run", check=False)
    assert stop.returncode == 0 and "scancel 99" in stop.stderr, stop.stderr


def test_a_start_without_slurm_forgets_a_job_that_never_began(cluster):
    cluster.nodes[0].run("sh", "-c", "mkdir -p run/slurm && echo 99 >run/slurm/id")
    start_waiting_program(cluster.nodes[0])
    cluster.wait_for(lambda: harness.report(cluster.export / "run").get("status") == "running")
    cluster.login.run("viaduct", "stop", "run")
    assert ": stopped\n" in cluster.login.run("viaduct", "status", "run").stdout


def test_the_login_node_follows_the_logs_to_their_end(cluster):
    start_waiting_program(cluster.nodes[0])
    cluster.wait_for(lambda: harness.report(cluster.export / "run").get("status") == "running")
    follower = cluster.login.start("viaduct", "logs", "run", "--follow")
    cluster.wait_for(lambda: "FIRST" in follower.log.read_text())
    (cluster.notes / "end").touch()
    cluster.wait_for(lambda: follower.poll() is not None)
    assert "LAST" in follower.log.read_text(), cluster.story()


def test_a_host_that_wakes_up_leaves_the_run_to_its_new_owner(cluster):
    old_host, new_host = cluster.nodes
    run, old = cluster.export / "run", start_waiting_program(old_host)
    cluster.wait_for(lambda: (run / "log/worker-a-0.out").exists())
    frozen = dict(old_host.processes())
    for pid, command in frozen.items():     # its supervisor will want to restart the coordinator
        os.kill(pid, signal.SIGKILL if "coordinator" in command else signal.SIGSTOP)
    for lock in "lock", "supervisor":       # as when the server gives up on a silent client
        (run / "state" / lock).unlink()
    leader = (run / "log/decisions.db-leader").read_text()
    new = start_waiting_program(new_host, "--resume")
    cluster.wait_for(lambda: (run / "log/decisions.db-leader").read_text() != leader)
    leader = (run / "log/decisions.db-leader").read_text()
    for pid in frozen:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    cluster.wait_for(lambda: old.poll() is not None)
    assert old.returncode == 6 and "has taken over" in old.log.read_text(), cluster.story()
    assert (run / "log/decisions.db-leader").read_text() == leader
    (cluster.notes / "end").touch()
    cluster.wait_for(lambda: new.poll() is not None)
    assert (new.returncode, harness.report(run)["status"]) == (0, "completed"), cluster.story()
