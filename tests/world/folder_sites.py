"""Real parents' Copies and ranks' Watchers in one process, so that a test orders all events."""
import os
from concurrent.futures import ThreadPoolExecutor

import harness
from world import fake

from viaduct.common.messages.mail import WorldLost
from viaduct.world.folder import delivery, sites, stored
from viaduct.world.folder.copies import Copies
from viaduct.world.folder.journal import Journal, home_of
from viaduct.world.folder.watcher import Watcher


class Link:
    generation = 1

    def __init__(self):
        self.notices, self.failures, self.steps = {}, [], []
        self.fail = self.failures.append

    def notice(self, kind, step, text):
        self.notices[kind] = text

    def saved(self, step, final):
        self.steps.append(step)

    def progress(self):
        pass


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes()
            for path in folder.rglob("*") if path.is_file()}


class Run:
    def __init__(self, folder, ranks=(1, 1), disks="abc", resume_args=()):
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
        self.places = [place._replace(start=self.starts) for place in self.world.places]
        self.mails = [fake.FakeMail(self.world, place) for place in self.places]
        self.copies = [Copies(place, self.link, mail, {"checkpoint": {"keep": 2}, "torchrun": {
            "folder": self.roots[place.site],
            "resume_args": [each.replace("OUT", str(self.roots[place.site]))
                            for each in self.resume_args]}})
            for place, mail in zip(self.places, self.mails)]
        restored = self._all(lambda rank: self.copies[rank].restore())
        assert len({each and each.step for each in restored}) == 1
        self.steps = [restored[0].step if restored[0] else 0] * len(self.places)
        self.journals = [Journal.latest(home_of(site.name)) for site in self.places[0].sites]
        self.watchers = [Watcher(self.journals[place.site], place.rank, self.extras)
                         for place in self.places]
        return restored[0]

    def stop_copying(self):
        for copies in self.copies:
            copies.close()
        for copies in self.copies:
            if copies._running:
                copies._running[2].join()

    def kill(self):
        for mail in self.mails:
            mail.close()
        self.stop_copying()
        for watcher in self.__dict__.pop("watchers", []):
            os.close(watcher._counter)
            if watcher._changes._fd >= 0:
                os.close(watcher._changes._fd)

    def step(self, *ranks, times=1, calls=0):
        for rank in [*(ranks or range(len(self.places)))] * times:
            self.watchers[rank].before_step(self.steps[rank], calls)
            self.steps[rank] += 1

    def write(self, site, path, data, mode="wb"):
        (self.roots[site] / path).parent.mkdir(parents=True, exist_ok=True)
        with open(self.roots[site] / path, mode) as file:
            file.write(data)

    def barrier(self, *members):
        """Returns the bytes that it has sent."""
        members = members or range(len(self.ranks))
        world = fake.World(*[1] * len(members))

        def deliver(place, mail):
            journal = self.journals[members[place.rank]]
            group = sites.Sites([journal.start.sites[site] for site in members], place.rank,
                                sites.by_mail(mail, range(len(members)), place.rank))
            return delivery.at_barrier(
                journal, group, [journal.start.disks[site] for site in members],
                self.steps[journal.start.ranks[0]])
        self.differing = world.run(deliver)[0]
        return sum(world.sent_bytes.values())

    def finish(self):
        return self._all(lambda rank: self.copies[rank].finish(self.steps[rank]))[0]

    def await_copy(self, step):
        harness.wait_for(lambda: self.link.steps.count(step) >= len(self.ranks)
                         or self.link.failures, 60, 0.01)
        assert not self.link.failures
        return self.copy(step)

    def await_polls(self):
        """Until the parents have dealt with all that happened before."""
        copier = self.copies[0]._running[1]
        polls = copier._polls
        harness.wait_for(lambda: copier._polls > polls + 1, 60, 0.01,
                         story=lambda: self.link.failures)

    def copy(self, step, site="a"):
        return stored.Copy(self.folder / f"run/ckpt/{site}/step-{step:08}")

    def files(self):
        """Which all sites must have alike."""
        found = list(map(files_in, self.roots))
        assert all(each == found[0] for each in found), list(map(sorted, found))
        return found[0]

    def aside(self, site):
        found = files_in(self.roots[site].with_name("out.set-aside"))
        return {path.partition("/")[2]: data for path, data in found.items()}
