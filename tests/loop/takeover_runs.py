"""Runs whose coordinator is lost with its disk. All sites are on this machine."""
import contextlib
import os
import shutil
import signal
import time
from pathlib import Path

import harness
from hub_runs import Hub


def processes_of(folder):
    """Those that name this run directory in their command line or their environment."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            words = (path / "cmdline").read_bytes() + (path / "environ").read_bytes()
        except OSError:
            continue
        if {os.fsencode(folder), b"VIADUCT_RUN=" + os.fsencode(folder)} & set(words.split(b"\0")):
            found.append(int(path.name))
    return found


def kill_all(folder):
    """As a power cut: none of them sees another one die."""
    while pids := processes_of(folder):
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)


class Lost(Hub):
    """After take_over(), `dir` is the run directory of the new hub."""

    def lose_hub(self, process, keep_as=None):
        kill_all(self.dir)
        process.wait()
        if keep_as:
            self.dir.rename(keep_as)
        else:
            shutil.rmtree(self.dir)

    def resume(self):
        """Returns when its agent has joined."""
        def launches():
            return sum(f.read_text().count("launched ps") for f in self.dir.glob("log/agent-*l"))
        before = launches()
        process = self.run("--resume")
        self.wait_for(lambda: launches() > before)
        return process

    def gives_up(self, site, hub=True):
        """A resume waits for each site of its last step, whatever sync.between.wait is."""
        def waits():
            return f"waiting for {site}" in harness.viaduct("status", self.dir).stdout
        self.wait_for(waits)
        time.sleep(3)
        assert waits() and (self.dir / f"state/trained-{site}").exists(), self.story()
        self.ends(self.start("drain", self.dir, "--site", site, *["--give-up"] * hub))

    def mirror(self, site):
        path = self.folder / site / "state/mirror"
        return int(path.read_text().split()[1]) if path.exists() else None

    def take_over(self, site, *words, into=None):
        self.dir = self.folder / (into or f"{site}/hub")
        self.door = f"127.0.0.1:{harness.free_ports(1)[0]}"
        return self.start("takeover", self.folder / site, "--door", self.door, *words,
                          *(("--dir", self.dir) if into else ()))

    def follows(self, site):
        path = self.folder / site / "state/leader"
        return path.exists() and self.door in path.read_text()

    def is_accepted(self, site):
        """By the new hub."""
        state = self.folder / site / "state"
        with contextlib.suppress(FileNotFoundError):
            return self.follows(site) and ((state / f"agent-{site}.accepted").stat().st_mtime
                                           > (state / "leader").stat().st_mtime)
        return False

    def at(self, step, site):
        """As Hub.at, but not of a rank from before."""
        (self.gates / f"at-{step}-{site}").unlink(missing_ok=True)
        return super().at(step, site)


def begin(job, step):
    """Both sites hold before that step."""
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.at(step, "cluster")
    job.at(step, "cloud")
    return processes
