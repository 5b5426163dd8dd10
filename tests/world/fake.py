"""Mail without servers, for ranks that are threads of one process."""
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

from viaduct.common.messages.mail import (
    ANYONE,
    BODY_BYTES_MAX,
    KEY_BYTES_MAX,
    URGENT_BYTES_MAX,
    WorldLost,
)
from viaduct.common.messages.place import Place, Site


class World:
    def __init__(self, *ranks):
        sites = tuple(Site("abcdefgh"[i], i, count) for i, count in enumerate(ranks))
        self.places = [Place(1, sites, rank, "127.0.0.1", 0) for rank in range(sum(ranks))]
        self.changed, self.boxes, self.closed = threading.Condition(), defaultdict(list), set()
        self.sent_bytes = defaultdict(int)      # to other sites, by site
        self.bulk_flows = threading.Event()
        self.bulk_flows.set()

    def run(self, function):
        """The results of function(place, mail) for all ranks."""
        def rank(place):
            mail = FakeMail(self, place)
            try:
                return function(place, mail)
            finally:
                mail.close()
        with ThreadPoolExecutor(len(self.places)) as pool:
            ends = [pool.submit(rank, place) for place in self.places]
        for end in sorted(ends, key=lambda end: isinstance(end.exception(), WorldLost)):
            end.result()
        return [end.result() for end in ends]


class FakeMail:
    def __init__(self, world, place):
        self.world, self.place = world, place

    def send(self, to, key, body, urgent=False):
        world, place = self.world, self.place
        assert len(key) <= KEY_BYTES_MAX
        assert len(body) <= (URGENT_BYTES_MAX if urgent else BODY_BYTES_MAX)
        if not urgent:
            world.bulk_flows.wait()
        with world.changed:
            for rank in to:
                world.boxes[rank, key].append((place.rank, bytearray(body)))
                world.sent_bytes[place.site] += len(body) * (place.site_of(rank) != place.site)
            world.changed.notify_all()

    def take(self, sender, key, timeout_s):
        world = self.world

        def oldest():
            box = world.boxes[self.place.rank, key]
            for index, (rank, _) in enumerate(box):
                if sender in (ANYONE, rank):
                    return box.pop(index)
            if world.closed & {sender, self.place.rank}:
                raise WorldLost(f"rank {sender} has ended")
            return None
        with world.changed:
            return world.changed.wait_for(oldest, timeout_s)

    def close(self):
        with self.world.changed:
            self.world.closed.add(self.place.rank)
            self.world.changed.notify_all()
