"""The cloud machine of jobs/examples/login-node.md, tried as a reader would: its commands are taken from its text and typed on a login node, in front of a real Slurm with two nodes, and on
a cloud machine that reaches nothing but the login node. Each is a host with a network of its own. What the page says that they print is compared. Prints TAP.

A built-in model stands in for the page's program, which tests/cluster runs with the same commands.
"""
import os
import re
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import slurm_cluster
from harness import (PROGRAM, ROOT, below, complete, cut, events, finish, hurry, logs, report, skip,
                     step_of, test, wait_for)
from net import Switch, inside, reason_not

PAGE = ROOT / "jobs/examples/login-node.md"
STAYS = ("viaduct relay", "viaduct join")       # commands that a reader leaves running
SLOW = "worker-reduce:slow:1000"                # the run must last until the page is read
# The page's scp names a machine that only the page knows; here both machines share a file system.
SCP = '#!/bin/sh\nto="${2#cloud.example.org:}"\nexec cp "$1" "$CLOUD/${to:-$(basename "$1")}"\n'


def steps_of(page):
    """(section, machine, command, what it prints) for each command of the page, in order."""
    found, section = [], ""
    for part in re.findall(r"^### [^\n]*$|^```console\n.*?^```$", page.read_text(), re.S | re.M):
        if part.startswith("### "):
            section = part[4:]
            continue
        for machine, command, printed in re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", part, re.M):
            found.append((section, machine, command, printed.splitlines()))
    return found


def is_like(shown, line):
    """Words with a digit in them (numbers, addresses, names of jobs) are those of another run; "..." is anything."""
    pattern = " ".join(".*".join(map(re.escape, w.split("..."))) if not re.search(r"\d", w) else r"\S+" for w in shown.split(" "))
    return re.fullmatch(pattern, line) is not None


class Reader:
    def __init__(self, folder, cluster, hosts):
        self.cluster, self.hosts = cluster, hosts
        self.home = {"login": folder / "login", "cloud": folder / "cloud"}
        self.stays, self.out = [], folder / "out"
        for d in (*self.home.values(), self.out, folder / "bin"):
            d.mkdir()
        (folder / "bin/scp").write_text(SCP)
        (folder / "bin/scp").chmod(0o755)
        self.run_dir = self.home["login"] / "runs/first"
        self.path = f"{folder}/bin:{Path(PROGRAM).parent}:{os.environ['PATH']}"

    def here(self, text):
        """The page's names, as they are in this test."""
        return text.replace("login.example.org", self.hosts["login"][1]).replace("/home/you", str(self.home["login"]))

    def types(self, machine, command):
        """What a command printed, and whether it went well. One that stays is left to itself; what it prints grows."""
        out = self.out / str(len(list(self.out.iterdir())))
        env = dict(self.cluster.env if machine == "login" else os.environ, PATH=self.path, CLOUD=str(self.home["cloud"]))
        if command.startswith("viaduct submit"):
            env["VIADUCT_FAILPOINT"] = SLOW
        stays = command.startswith(STAYS)
        with open(out, "w") as f:
            p = subprocess.Popen(inside(self.hosts[machine][0], "bash", "-c", f"exec {self.here(command)}" if stays else self.here(command)), cwd=self.home[machine], env=env, stdout=f,
                                 stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL, start_new_session=True)
        if stays:
            self.stays.append((machine, p, out))
        return out, stays or p.wait(timeout=120) == 0

    def writes_spec(self):
        """The page's sites, with a built-in model and an epoch of seconds."""
        init = "viaduct init train --via slurm --cloud login.example.org:7443 --out train.yaml"
        self.follows(("", "login", init, []))
        job = self.home["login"] / "train.yaml"
        text = job.read_text().replace("family: cnn", "family: cnn, channels: [4, 4], hidden: [32]")
        for name, dims in (("train-images-idx3", 3), ("train-labels-idx1", 1), ("t10k-images-idx3", 3), ("t10k-labels-idx1", 1)):
            text = text.replace(f"/usr/share/datasets/fashion-mnist/{name}-ubyte.gz", cut(name, 10000 if "train" in name else 1000, dims))
        job.write_text(text)

    def follows(self, step):
        _, machine, command, printed = step
        out, good = self.types(machine, command)
        if command.startswith("viaduct relay"):
            wait_for(lambda: "waiting" in out.read_text(errors="replace"))
            self.cluster.command("scontrol", "update", "PartitionName=main", "State=UP")

        def as_shown():
            lines = out.read_text(errors="replace").splitlines()
            return all(any(is_like(self.here(shown), line) for line in lines) for shown in printed)

        said = wait_for(as_shown, 90 if command.startswith(STAYS) else 1, 0.1,
                        story=lambda: f"{machine}$ {command}\nthe page shows: {printed}\nit printed: {out.read_text(errors='replace')}\n{self.story()}")
        story = "" if good and said else self.story()
        return test(f"{machine}$ {command}", good and said, f"the page shows: {printed}\nit printed: {out.read_text(errors='replace')}\n{story}")

    def vanishes(self):
        """The cloud machine, with its disk."""
        for pid in below(self.home["cloud"]) + [p.pid for machine, p, _ in self.stays if machine == "cloud"]:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        subprocess.run(["sh", "-c", 'sleep 0.2; rm -rf "$0"; mkdir "$0"', str(self.home["cloud"])], check=True)

    def works(self, times):
        return wait_for(lambda: len(events(self.run_dir, "site works")) >= times, 90, 0.1, story=self.story)

    def story(self):
        told = [f"{e['time']} {e['event']} {e['who']} {e['step']} {e['text'][:120]}" for e in events(self.run_dir) if e["event"] not in ("published", "checkpoint", "anomaly")]
        slurm = [f.read_text(errors="replace")[-1500:] for f in (self.run_dir / "slurm").glob("*.out")]
        return "\n".join([*told[-15:], *slurm, self.cluster.state(), logs(self.run_dir)])

    def leaves(self):
        for _, p, _ in self.stays:
            if p.poll() is None:
                p.kill()


def whole_page(reader):
    cluster, run_dir = reader.cluster, reader.run_dir
    steps = steps_of(PAGE)
    sections = {section.split(".")[0]: [s for s in steps if s[0] == section] for section, *_ in steps}
    test("the page has commands in each of its sections, on both machines", list(sections) == ["1", "2", "3", "4", "5"] and {s[1] for s in steps} == {"login", "cloud"}, list(sections))
    cluster.command("scontrol", "update", "PartitionName=main", "State=DOWN")     # the job waits for the relay
    try:
        reader.writes_spec()
        if not all(reader.follows(s) for s in sections["1"] + sections["2"]):
            return
        test("the cloud machine does its share of the steps", reader.works(1), reader.story())
        for step in sections["3"]:
            reader.follows(step)
        reader.vanishes()
        step = step_of(run_dir)
        test("it disappears: the cluster goes on alone", wait_for(lambda: events(run_dir, "site left") and step_of(run_dir) > step + 2, 60, 0.1,
                story=reader.story))
        for step in sections["4"]:
            reader.follows(step)
        test("a new machine with a new token takes its place", reader.works(2), reader.story())
        job = (run_dir / "slurm/id").read_text()
        before = cluster.job(job)["NodeList"]
        cluster.command("scontrol", "update", f"NodeName={before}", "State=DRAIN", "Reason=test")
        cluster.command("scancel", "--batch", "--signal=USR1", job)                        # as Slurm does before the time limit
        test("near the time limit the job is saved, requeued and started on another node; the cloud machine comes again by itself", reader.works(3) and
             cluster.job(job).get("Restarts") == "1" and cluster.job(job)["NodeList"] != before, reader.story())
    finally:
        hurry(run_dir, SLOW)
    wait_for(lambda: report(run_dir).get("status") == "completed", 120, 0.2, story=run_dir)
    wrong = complete(run_dir, subprocess.CompletedProcess([], 0))
    test("completed, every sample counted once", not wrong, wrong)
    for step in sections["5"]:
        reader.follows(step)
    test("the model is exported", (run_dir / "export/float/model.onnx").exists())
    ends = [(machine, wait_for(lambda p=p: p.poll() is not None, 30), p.returncode) for machine, p, _ in reader.stays if p.poll() != -signal.SIGKILL]
    test("relay and cloud machine end with the run", {e[0] for e in ends} == {"login", "cloud"} and all(over and code == 0 for _, over, code in ends), ends)


why = slurm_cluster.why_not() or reason_not()
if why:
    skip("the page about a cluster and a cloud machine", why)
    finish()
with tempfile.TemporaryDirectory(prefix="viaduct-cloud-", ignore_cleanup_errors=True) as work, Switch(4) as switch:
    hosts = dict(zip(("login", "a1", "a2", "cloud"), switch.hosts))
    for node in ("a1", "a2"):                    # a cluster's nodes are out of reach from outside
        subprocess.run(inside(hosts["cloud"][0], "ip", "route", "add", "blackhole", hosts[node][1]), check=True)
    slurm = slurm_cluster.Cluster(Path(work) / "slurm", ["a1", "a2"], {"main": (["a1", "a2"], "Default=YES")}, hosts, "onprem", "login")
    someone = Reader(Path(work), slurm, hosts)
    try:
        if test("a Slurm with a login node and two nodes is up", wait_for(lambda: slurm.idle_nodes() == 2, 60, 0.3, story=slurm.logs)):
            begun = time.time()
            whole_page(someone)
            print(f"# the page took {time.time() - begun:.0f} s")
    finally:
        someone.leaves()
        slurm.stop()
        for pid in below(work):
            os.kill(pid, signal.SIGKILL)
finish()
