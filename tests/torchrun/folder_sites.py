"""Real parents' Copies and ranks' Watchers in one process, so that a test orders all events."""
import contextlib
import errno
import json
import os
import socket
import stat
import struct
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import harness
import pytest
from torchrun import fake

from viaduct.common.messages.mail import WorldLost
from viaduct.torchrun.folder.copies import Copies
from viaduct.torchrun.folder.exchange.journal import Journal, home_of
from viaduct.torchrun.folder.files import names, rules, stored
from viaduct.torchrun.folder.live import board
from viaduct.torchrun.folder.program import writes
from viaduct.torchrun.folder.program.background import Background
from viaduct.torchrun.folder.program.watcher import Watcher


class Link:
    generation = 1

    def __init__(self):
        self.notices, self.failures, self.steps = {}, [], []
        self.waits, self.texts = [], []
        self.fail, self.waits_for = self.failures.append, self.waits.append

    def notice(self, kind, step, text):
        self.notices[kind] = text
        self.texts.append(text)

    def saved(self, step, final):
        self.steps.append(step)

    def progress(self):
        pass


def prepare(folder):
    """Makes a run directory, and returns the variables that its parents need."""
    (folder / "run/state").mkdir(parents=True)
    (folder / "run/spec.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "world", "parallel": "torchrun", "worker": {"program": "true"},
        "sites": [{"name": "a"}]}))
    (folder / "run/state/job").write_text("0123456789abcdef\n")
    return {"VIADUCT_RUN": str(folder / "run")}


@pytest.fixture
def make(tmp_path, monkeypatch):
    """Makes a Run. Only calls deliver, unless the test shortens keeper.DELAY_S."""
    for name, value in prepare(tmp_path).items():
        monkeypatch.setenv(name, value)
    for name, value in {"copying.copier.POLL_S": 0.01, "live.keeper.DELAY_S": 3600,
                        "exchange.wires.WAIT_S": 0.05, "live.node.WAIT_S": 0.05,
                        "contents.transfer.WAIT_S": 0.05}.items():
        monkeypatch.setattr(f"viaduct.torchrun.folder.{name}", value)
    runs = []

    def made(*arguments, **options):
        runs.append(Run(tmp_path, *arguments, **options))
        return runs[-1]
    yield made
    for run in runs:
        run.kill()
    names.use(rules.Rules())


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes()
            for path in folder.rglob("*") if path.is_file()}


class Run:
    def __init__(self, folder, ranks=(1, 1), disks="abc", resume_args=(), has_nodes=False, keep=2,
                 **keys):
        """has_nodes: each rank has a node of its own. keys: further ones of `checkpoint`."""
        self.has_nodes, self.keys, self.generation = has_nodes, keys, 1
        self.parents, self.has_hub, self.keep = [], True, keep
        self.folder, self.ranks, self.starts = folder, ranks, 0
        self.roots = [folder / name / "out" for name in disks[:len(ranks)]]
        self.resume_args, self.extras, self.copies, self.mails = resume_args, {}, [], []
        for root in self.roots:
            root.parent.mkdir(exist_ok=True)

    def _all(self, function, ranks=None):
        def guarded(rank):
            try:
                return function(rank)
            except BaseException:
                self.mails[rank].close()
                raise
        with ThreadPoolExecutor(sum(self.ranks)) as pool:
            ends = [pool.submit(guarded, rank) for rank in ranks or range(sum(self.ranks))]
        return [end.result() for end in
                sorted(ends, key=lambda end: isinstance(end.exception(), WorldLost))]

    def start(self):
        """After a kill. Returns rank 0's Restored."""
        self.kill()
        self.starts += 1
        self.world, self.link = fake.World(*self.ranks), Link()
        self.link.generation = self.generation
        self.places = [place._replace(start=self.starts) for place in self.world.places]
        self.mails = [fake.FakeMail(self.world, place) for place in self.places]
        self.steps = [0] * len(self.places)
        self.copies = [Copies(place, self.link, mail, {"torchrun": {
            "folder": self.roots[place.site], **self.keys,
            "resume_args": [each.replace("OUT", str(self.roots[place.site]))
                            for each in self.resume_args]},
            "checkpoint": {"keep": self.keep}, "ranks": [0] * self.has_hub + list(self.ranks)},
            lambda rank=place.rank: self.steps[rank])
            for place, mail in zip(self.places, self.mails)]
        restored = self._all(lambda rank: self.copies[rank].restore(
            str(rank * self.has_nodes), tempfile.mkdtemp(dir=self.folder / "run")))
        self.nodes = [copies.environment[board.VARIABLE] for copies in self.copies]
        assert len({each and each.step for each in restored}) == 1
        self.steps = [restored[0].step if restored[0] else 0] * len(self.places)
        self.journals = [Journal.latest(home_of(site.name)) for site in self.places[0].sites]
        self.parents = [tempfile.mkdtemp(dir=self.folder / "run") for _ in self.places]
        self.watchers = [Watcher(self.journals[place.site], place.rank, self.extras,
                                 Background(self.journals[place.site], place.rank, parent), node)
                         for place, node, parent in zip(self.places, self.nodes, self.parents)]
        return restored[0]

    def stop(self):
        """Ends the start in good order, so that the next one is a resume."""
        self.stop_copying()
        for copies in self.copies:
            copies.close()
        self.generation += 1

    def stop_copying(self):
        running = [copies._running for copies in self.copies if copies._running]
        for copier, _ in running:
            copier.ending.set()
        for _, thread in running:
            thread.join()

    def kill(self):
        """Leaves all files as they are, placeholders too."""
        for copies in self.copies:
            copies._wires.ended.set()
        for mail in self.mails:
            mail.close()
            mail.world.bulk_flows.set()
        for thread in threading.enumerate():
            if thread.name == "viaduct-folder":
                with contextlib.suppress(RuntimeError):     # it has not begun
                    thread.join()
        for watcher in self.__dict__.pop("watchers", []):
            os.close(watcher._counter)
            watcher.board.close()
            watcher.background.close()

    def step(self, *ranks, times=1, calls=0):
        for rank in [*(ranks or range(len(self.places)))] * times:
            self.watchers[rank].before_step(self.steps[rank], calls)
            self.steps[rank] += 1

    # ---- what the preloaded library does ----
    def _ask(self, site, name, inode):
        home = os.open(self.nodes[self.places[0].ranks_of(site)[-1]], os.O_PATH)
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(60)
            connection.connect(f"/proc/self/fd/{home}/socket")
            os.close(home)
            connection.sendall(f"{name} {inode}\n".encode())
            with connection.makefile() as lines:
                answer = lines.readline()
        assert answer not in ("", "-\n"), self.link.failures
        return answer[:-1]

    @contextlib.contextmanager
    def taking(self, site, *paths):
        """Surrounds a call that deletes, renames or replaces these paths."""
        inodes = []
        for path in paths:
            with contextlib.suppress(OSError):
                if stat.S_ISSOCK((status := (self.roots[site] / path).lstat()).st_mode):
                    inodes.append(status.st_ino)
        for inode in inodes:
            self._ask(site, "spare", inode)
        yield
        for inode in inodes:
            self._ask(site, "release", inode)

    def open(self, site, path, mode="rb"):
        path = self.roots[site] / path
        while True:
            try:
                file = open(path, mode, buffering=0)
                break
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
            if not stat.S_ISSOCK((status := path.stat()).st_mode):
                continue
            if "w" in mode and status.st_nlink <= 2:
                (empty := self.folder / f"empty-{site}").touch()
                empty.chmod(status.st_mode & 0o777)
                empty.replace(path.resolve())
            elif (other := self._ask(site, "await", status.st_ino)) and mode == "rb":
                path = other
        inode = os.fstat(file.fileno()).st_ino
        for rank in self.places[0].ranks_of(site) if mode != "rb" and self.starts else ():
            with open(f"{self.nodes[rank]}/appends", "r+b") as table:
                table.seek(8 * (inode % board.APPEND_SLOTS))
                table.write(struct.pack("Q", inode * ("a" in mode)))
                if "a" not in mode:
                    table.seek(8 * (2 * board.APPEND_SLOTS + inode % board.EDIT_SLOTS))
                    table.write(struct.pack("Q", time.monotonic_ns()))
        if mode != "rb" and self.starts and os.fstat(file.fileno()).st_nlink > 1:
            self._ask(site, "names", 0)
        return file

    def size(self, site, path):
        status = (self.roots[site] / path).stat()
        return (int(self._ask(site, "size", status.st_ino)) if stat.S_ISSOCK(status.st_mode)
                else status.st_size)

    def read(self, site, path):
        with self.open(site, path) as file:
            return file.readall()

    def write(self, site, path, data, mode="wb"):
        (self.roots[site] / path).parent.mkdir(parents=True, exist_ok=True)
        if self.parents:
            writes.note(self.parents[self.places[0].ranks_of(site)[0]], str(path))
        with self.open(site, path, mode) as file:
            file.write(data)

    # ---- calls ----
    def call(self, senders, receivers, looks=True):
        """Between these sites. looks: the receivers then look into their folders."""
        boards = [self.watchers[self.places[0].ranks_of(site)[-1]].board
                  for site in range(len(self.ranks))]
        for clock in [boards[site].clock() for site in senders]:
            for site in receivers:
                boards[site].reach(clock)
                if looks and boards[site].words[board.HOLDS_NAMES]:
                    boards[site].ask("touch", 0)

    def barrier(self, *members):
        members = members or range(len(self.ranks))
        self.call(members, members)

    def finish(self):
        return self._all(lambda rank: self.copies[rank].finish(self.steps[rank]))[0]

    def await_copy(self, step):
        harness.wait_for(lambda: self.link.steps.count(step) >= len(self.ranks)
                         or self.link.failures, 60, 0.01)
        assert not self.link.failures
        return self.copy(step)

    def await_polls(self):
        """Until the parents have dealt with all that happened before."""
        copier = self.copies[0]._running[0]
        polls = copier._polls
        harness.wait_for(lambda: copier._polls > polls + 1, 60, 0.01,
                         story=lambda: self.link.failures)

    def copy(self, step, site="a"):
        return stored.Copy(self.folder / f"run/ckpt/{site}/step-{step:08}")

    def files(self):
        """Which all sites must have alike."""
        found = [{str(path.relative_to(root)): self.read(site, path)
                  for path in root.rglob("*") if path.exists() and not path.is_dir()}
                 for site, root in enumerate(self.roots)]
        assert all(each == found[0] for each in found), list(map(sorted, found))
        return found[0]

    def aside(self, site):
        found = files_in(self.roots[site].with_name("out.set-aside"))
        return {path.partition("/")[2]: data for path, data in found.items()}
