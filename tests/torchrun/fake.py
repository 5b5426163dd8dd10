"""Mail without servers, for ranks that are threads of one process."""
import ctypes
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

from viaduct.common.messages.mail import (
    ADD_FP32,
    ANYONE,
    BODY_BYTES_MAX,
    COPY,
    KEY_BYTES_MAX,
    MEASURE,
    ROW_KEY_BYTES_MAX,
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
        self.dialled = range(len(sites))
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


def add_fp32(address, body):
    import torch
    total, other = (torch.frombuffer(each, dtype=torch.float32)
                    for each in ((ctypes.c_char * len(body)).from_address(address), body))
    total.add_(other).masked_fill_(total.isnan(), torch.nan)


class FakeMail:
    def __init__(self, world, place):
        self.world, self.place = world, place
        self.measured = {}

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

    def send_row(self, to, row, urgent, meanwhile):
        assert len(row.key) <= ROW_KEY_BYTES_MAX
        for number, at in enumerate(range(0, row.size_bytes + 1, BODY_BYTES_MAX)):
            size = min(row.size_bytes - at, BODY_BYTES_MAX)
            self.send(to, b"%s/%d" % (row.key, number),
                      ctypes.string_at(row.address + at, size) if size else b"", urgent)
            meanwhile()

    def is_dialled(self, rank):
        return self.place.site_of(rank) in self.world.dialled

    def take_row(self, sender, row, use, timeout_s):
        name = sender, b"%s/%d" % (row.key, row.done_bytes // BODY_BYTES_MAX)
        if not (got := self.measured.pop(name, None) or self.take(*name, timeout_s)):
            return False
        at, body = row.done_bytes, got[1]
        row.done_bytes += len(body)
        fits = body and row.done_bytes <= row.size_bytes
        if use == MEASURE:
            self.measured[name] = got
        if fits and use == COPY:
            ctypes.memmove(row.address + at, bytes(body), len(body))
        if fits and use == ADD_FP32:
            add_fp32(row.address + at, body)
        return len(body) < BODY_BYTES_MAX

    def close(self):
        with self.world.changed:
            self.world.closed.add(self.place.rank)
            self.world.changed.notify_all()
