"""Stands in for the folder's observer, for ranks that are threads of one process."""
import threading
import time
from collections import defaultdict

from viaduct.torchrun.group import observers
from viaduct.torchrun.group.timeouts import limits
from viaduct.torchrun.group.transport import order


class Folder(observers.Observer):
    """A thread belongs to the site that it has entered, or else to that of its creator."""

    def __init__(self, monkeypatch):
        self.seen = defaultdict(set)        # names, by site
        self.departures, self.intakes = [], defaultdict(list)
        self.is_awaited = False
        self.excuses = 0
        start = threading.Thread.start

        def inherit(thread):
            thread.site = self.site
            start(thread)
        monkeypatch.setattr(threading.Thread, "start", inherit)
        for module in (limits, order):
            monkeypatch.setattr(module, "OBSERVERS", [observers.Observer(), self])

    @property
    def site(self):
        return getattr(threading.current_thread(), "site", None)

    def enter(self, site):
        threading.current_thread().site = site

    def write(self, name):
        self.seen[self.site].add(str(name))

    def names(self):
        return set(self.seen[self.site])

    def departs(self):
        self.departures.append(self.site)
        return " ".join(self.names())

    def arrives(self, token):
        assert token
        time.sleep(0.02)        # a member that does not wait for this misses the names
        self.seen[self.site].update(token.split())

    def receives(self, change):
        self.intakes[self.site].append(change)

    def excused_until_s(self):
        self.excuses += 1
        return time.monotonic() if self.is_awaited else 0.0
