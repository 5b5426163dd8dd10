"""One data connection of a run goes silently dead: the run goes on within a minute, and an event names the connection. Prints TAP."""
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import sever
from harness import (PROGRAM, ROOT, environment, events, finish, logs, paced, processes, report,
                     skip, spec, start, step_of, test, two_sites, viaduct, wait_for, workspace)
from net import Tunnel, inside, reason_not

GOES_ON_S = 60
MODEL = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [16]}
TRAIN = {"steps": 10000000, "batch": 32, "lanes": 4, "seed": 7, "deterministic": True, "optimizer": {"name": "sgd", "lr": 0.05}}
SLOW = paced(lane_ms=20)    # a run that is not held up waits for the others without CPU

# A rank that believes to be on a host of its own: the ranks of a site then sum over links.
TRAINER = """#!/bin/sh
VIADUCT_HOST_INDEX=$VIADUCT_RANK exec "$VIADUCT" worker --run "$VIADUCT_RUN" --site "$VIADUCT_SITE" --rank "$VIADUCT_RANK" --incarnation "$VIADUCT_INCARNATION"
"""


def one(directory, role, site, rank=""):
    """pid of the process of that role, at that site."""
    for pid, words in processes(directory, role):
        if site in words and rank in " ".join(words):
            return pid
    return 0


def story(directory):
    return "\n".join([*(f"{e['time']} {e['event']} {e['who']} {e['step']} {e['text']}" for e in events(directory) if e["event"] != "anomaly"), logs(directory)])


CASES = {   # name: ranks at onprem, the two ends, what the event calls them
    "between two shards": (1, ("ps", "onprem"), ("ps", "cloud"), ("ps onprem/0", "ps cloud/1")),
    "between a worker and a shard of the other site": (1, ("worker", "cloud"), ("ps", "onprem"), ("worker cloud/0", "ps onprem/0")),
    "between two workers of one site on two hosts": (2, ("worker", "onprem", "--rank 0"), ("worker", "onprem", "--rank 1"), ("dead worker onprem/", "rank ", "the connection is dead")),
}


class Case:
    """Cases run side by side, because most of the time all of them wait. Each keeps what it found until it is over."""

    def whole(self):
        self.found, self.took = [], 0
        try:
            self.cut()
            self.check()
            self.stop()
        except Exception:
            self.say(f"{type(self).__name__} runs to its end", False, traceback.format_exc())

    def say(self, name, ok, why=""):
        self.found.append((name, ok, why))


class Run(Case):
    def __init__(self, folder, name):
        self.name, (ranks, self.a, self.b, self.names) = name, CASES[name]
        folder.mkdir()
        (folder / "trainer").write_text(TRAINER)
        (folder / "trainer").chmod(0o755)
        self.directory = folder / "run"
        job = spec(folder, sites=two_sites(ranks, 1), model=MODEL, train=TRAIN, export=None, checkpoint={"every": "100000 steps"})
        more = ["--worker", str(folder / "trainer")] if ranks > 1 else []
        self.process = start(job, self.directory, *more, failpoint=SLOW, VIADUCT=PROGRAM)

    def cut(self):
        wait_for(lambda: step_of(self.directory) >= 20, story=self.directory)
        self.cuts = sever.sever(one(self.directory, *self.a), one(self.directory, *self.b))
        self.since = time.monotonic()
        time.sleep(1)
        self.step = step_of(self.directory)
        time.sleep(1)
        self.stood = step_of(self.directory) == self.step

    def check(self):
        went_on = wait_for(lambda: step_of(self.directory) > self.step + 20, max(1, GOES_ON_S - (time.monotonic() - self.since)), 0.1,
                           story=lambda: f"{self.cuts} cut, stood {self.stood}, step {self.step}, then {step_of(self.directory)}\n{story(self.directory)}")
        self.took = time.monotonic() - self.since
        told = [e for e in events(self.directory) if e["event"] in ("link dead", "dead") and all(name in f"{e['event']} {e['who']} {e['text']}" for name in self.names)]
        self.say(f"a dead connection {self.name}: the run goes on within {GOES_ON_S} s", self.cuts and self.stood and went_on,
             f"{self.cuts} cut, stood {self.stood}, step {self.step}, then {step_of(self.directory)}\n{story(self.directory)}")
        self.say("... and an event names both ends", bool(told), story(self.directory))

    def stop(self):
        viaduct("stop", self.directory)
        self.process.communicate(timeout=60)
        self.say(f"... and it stops ({self.name})", report(self.directory).get("status") == "stopped", report(self.directory))


class Stopped(Run):
    """Told to stop while a dead connection holds it up: it ends, and saves up to the last step."""

    def check(self):
        viaduct("stop", self.directory)
        self.process.communicate(timeout=60)
        self.took = time.monotonic() - self.since
        r = report(self.directory)
        self.say("a stop while a connection is dead: it is saved up to the last step", r.get("status") == "stopped" and (r.get("checkpoint") or {}).get("step", 0) >= self.step, story(self.directory))

    def stop(self):
        pass


class Hung(Case):
    """The coordinator is stopped: its connections stay open, and it answers nobody."""

    def __init__(self, folder):
        folder.mkdir()
        self.directory = folder / "run"
        job = spec(folder, sites=two_sites(1, 1), model=MODEL, train=TRAIN, export=None, checkpoint={"every": "100000 steps"})
        self.process = start(job, self.directory, failpoint=SLOW)

    def cut(self):
        wait_for(lambda: step_of(self.directory) >= 20, story=self.directory)
        os.kill(processes(self.directory, "coordinator")[0][0], signal.SIGSTOP)
        self.since = time.monotonic()
        time.sleep(0.5)
        self.step = step_of(self.directory)

    def check(self):
        went_on = wait_for(lambda: step_of(self.directory) > self.step + 20, max(1, GOES_ON_S - (time.monotonic() - self.since)), 0.1, story=lambda: story(self.directory))
        self.took = time.monotonic() - self.since
        self.say(f"a coordinator that answers nobody: the run goes on within {GOES_ON_S} s", went_on and events(self.directory, "restarted"), story(self.directory))

    def stop(self):
        viaduct("stop", self.directory)
        err = self.process.communicate(timeout=60)[1]
        self.say("... and `viaduct run` says so", "the coordinator has not answered for 30 s" in err, err)


class Joined(Case):
    """A site joins over a path that drops packets of more than 1280 bytes: from the start, or once it works."""

    lease_ms = 10000

    def __init__(self, folder, tunnel, from_start=False):
        self.tunnel, self.from_start = tunnel, from_start
        self.name = "from the start" if from_start else "once the site works"   # that it happens
        folder.mkdir()
        self.directory, self.edge = folder / "run", folder / "edge"
        at = f"{tunnel.HOME}:7000"
        sites = [{"name": "home", "via": "local", "ranks": 1, "ps_shards": 1}, {"name": "edge", "via": "join", "ranks": 1, "ps_shards": 1}]
        job = spec(folder, sites=sites, model=MODEL, train=TRAIN, export=None, checkpoint={"every": "100000 steps"}, coordinator={"listen": at, "address": at})
        if from_start:
            tunnel.narrow(1280)
        self.processes = [self.begin(tunnel.home, "run", job, "--dir", self.directory)]
        wait_for(lambda: step_of(self.directory) > 5, story=self.directory)
        self.since = time.monotonic()
        self.processes.append(self.begin(tunnel.edge, "join", at, "--site", "edge", "--token", self.directory / "state/tokens/edge.token", "--dir", self.edge))

    def begin(self, where, *args):
        with open(self.directory.parent / f"{args[0]}.out", "w") as out:
            return subprocess.Popen(inside(where, PROGRAM, *map(str, args)), stdout=out, stderr=out, env=environment(SLOW, VIADUCT_LEASE_MS=str(self.lease_ms)), cwd=ROOT, start_new_session=True)

    def story(self):
        return "\n".join([story(self.directory), story(self.edge), *(f.read_text()[-600:] for f in self.directory.parent.glob("*.out"))])

    def cut(self):
        if self.from_start:
            return
        wait_for(lambda: events(self.directory, "site works"), story=self.directory)
        step = step_of(self.directory)
        wait_for(lambda: step_of(self.directory) > step + 20, story=self.directory)
        self.tunnel.narrow(1280)
        self.since = time.monotonic()
        time.sleep(1)
        self.step = step_of(self.directory)

    def check(self):
        left = max(1, GOES_ON_S - (time.monotonic() - self.since))
        if self.from_start:
            works = wait_for(lambda: events(self.directory, "site works"), left, 0.1, story=self.story)
        else:
            works = wait_for(lambda: step_of(self.directory) > self.step + 20, left, 0.1, story=self.story)
        self.took = time.monotonic() - self.since
        self.say(f"a path that drops large packets {self.name}: the run goes on with the site within {GOES_ON_S} s", works and not events(self.directory, "site left"), self.story())
        told = (self.directory.parent / "join.out").read_text() + " ".join(e["text"] for e in events(self.directory, "link dead"))
        self.say("... and it is said that large packets may be lost", "large packets" in told, self.story())

    def stop(self):
        subprocess.run(inside(self.tunnel.home, PROGRAM, "stop", self.directory), capture_output=True, timeout=60)
        self.processes[0].wait(60)
        self.say(f"... and it stops ({self.name})", report(self.directory).get("status") == "stopped", self.story())


class Blocked(Joined):
    """Once the site works, a firewall drops everything between it and the shard at home; the coordinator's port stays open."""

    lease_ms = 6000

    def cut(self):
        wait_for(lambda: events(self.directory, "site works"), story=self.directory)
        pid = one(self.directory, "ps", "home")
        out = subprocess.run(inside(self.tunnel.home, "ss", "-Htlnp"), capture_output=True, text=True).stdout
        self.port = next(line.split()[3].rsplit(":", 1)[1] for line in out.splitlines() if f"pid={pid}," in line)
        self.tunnel.drop(self.port)
        self.since = time.monotonic()
        time.sleep(1)
        self.step = step_of(self.directory)

    def check(self):
        went_on = wait_for(lambda: step_of(self.directory) > self.step + 20, max(1, GOES_ON_S - (time.monotonic() - self.since)), 0.1, story=self.story)
        self.took = time.monotonic() - self.since
        self.say(f"a site that no data reaches: the others go on within {GOES_ON_S} s", went_on, self.story())
        said = [e["event"] for e in events(self.directory) if e["who"] == "agent edge/0" and "no data between" in e["text"]]
        self.say("... after events that name it", said == ["waiting", "set aside"] and not events(self.directory, "site left"), self.story())
        self.tunnel.drop(self.port, False)
        self.say("... and it works again when data reaches it", wait_for(lambda: len(events(self.directory, "site works")) > 1, 60, 0.1, story=self.story))


# What each needs, in the order in which they go on.
wanted = sys.argv[1] if len(sys.argv) > 1 else ""
no_sever, no_net = sever.reason_not(), reason_not()
with workspace() as work, contextlib.ExitStack() as nets:
    runs = []

    def add(name, why, make):
        if wanted not in name:
            return
        if why:
            skip(name, why)
        else:
            runs.append(make(Path(work) / f"r{len(runs)}"))

    for case in CASES:
        add(f"a dead connection {case}", no_sever, lambda folder, case=case: Run(folder, case))
    add("a stop while a connection is dead", no_sever, lambda folder: Stopped(folder, "between two shards"))
    add("a site that no data reaches", no_net, lambda folder: Blocked(folder, nets.enter_context(Tunnel("a"))))
    add("a path that drops large packets once the site works", no_net, lambda folder: Joined(folder, nets.enter_context(Tunnel("b"))))
    add("a path that drops large packets from the start", no_net, lambda folder: Joined(folder, nets.enter_context(Tunnel("c")), True))
    add("a coordinator that answers nobody", None, Hung)
    threads = [threading.Thread(target=r.whole) for r in runs]
    for t in threads:
        t.start()
    for r, t in zip(runs, threads):
        t.join()
        for found in r.found:
            test(*found)
        print(f"# after {r.took:.0f} s")
finish()
