"""Post against the servers of a real run. The ranks are objects in the test's process."""
import array
import contextlib
import gc
import itertools
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pytest

from viaduct.common.messages.mail import (
    ADD_FP32,
    ANYONE,
    BODY_BYTES_MAX,
    COPY,
    MEASURE,
    URGENT_BYTES_MAX,
    Row,
    WorldLost,
)
from viaduct.common.messages.place import VARIABLE, Place, Site
from viaduct.common.messages.post import Post

WAIT_S = 60
STARTS = itertools.count(1)


class Run:
    """Each start has the ranks 0 and 1 at site a, 2 and 3 at site b, and so on."""

    def __init__(self, folder, hub, names="ab"):
        self.names = names
        self.folder, self.dir, self.hub, self.processes = folder, folder / "run", hub, []
        self.start, self.posts = next(STARTS), []

    def __enter__(self):
        sites = [{"name": name, "via": "join" if self.hub else "local", "ranks": 1, "threads": 1,
                  "ps_shards": 0 if self.hub else shards}
                 for shards, name in enumerate(self.names, 1)]
        spec = {"viaduct": "v1", "name": "post", "parallel": "script", "export": None,
                "worker": {"program": str(Path(__file__).with_name("post_worker.py")),
                           "args": [str(self.folder)]},
                "coordinator": {"listen": "127.0.0.1:0"}, "sites": sites}
        if self.hub:
            door = f"127.0.0.1:{harness.free_ports(1)[0]}"
            spec.update(sites=[{"name": "hub", "ranks": 0, "door": door,
                                "ps_shards": len(sites) - 1}, *sites],
                        coordinator={"door": "hub"})
        (self.folder / "spec.yaml").write_text(json.dumps(spec))
        self.viaduct("run", self.folder / "spec.yaml", "--dir", self.dir)
        for site in self.names if self.hub else "":
            token = self.written(f"run/state/tokens/{site}.token")
            self.written("run/state/coordinator.addr")
            self.viaduct("join", "--token", token, "--dir", self.folder / f"join-{site}")
        return self

    def __exit__(self, *_):
        self.next_start()
        harness.kill_together([process.pid for process in self.processes if process.poll() is None])
        for process in self.processes:
            process.wait()

    def viaduct(self, *words):
        with (self.folder / "terminal").open("a") as terminal:
            self.processes.append(subprocess.Popen(
                [harness.PROGRAM, *map(str, words)], stdout=terminal, stderr=terminal,
                env=harness.environment(VIADUCT_SPARE="off")))
        return self.processes[-1]

    def written(self, name):
        harness.wait_for((self.folder / name).exists, story=(self.folder / "terminal").read_text)
        return self.folder / name

    def next_start(self):
        while self.posts:
            self.posts.pop().close()
        self.start = next(STARTS)

    def place(self, rank):
        sites = tuple(Site(name, at + self.hub, 2) for at, name in enumerate(self.names))
        servers = self.written(f"{sites[rank // 2].name}.json").read_text()
        return Place(self.start, sites, rank, "", 0, servers)

    def post(self, rank, channel=0, **changes):
        self.posts.append(Post(self.place(rank)._replace(**changes), channel))
        return self.posts[-1]


@pytest.fixture(scope="module")
def shared():
    with harness.workspace() as folder, Run(Path(folder), hub=False) as run:
        yield run


@pytest.fixture
def run(shared):
    shared.next_start()
    return shared


def all_talk_to_all(posts):
    keys = [b"", b"\0", b"k" * 96, b"one", b"two"]
    for turn, key, urgent, rank in itertools.product(range(3), keys, (0, 1), range(4)):
        posts[rank].send(range(4), key, bytes([urgent, turn, rank]) + key, bool(urgent))
    for post, key, rank in itertools.product(posts, reversed(keys), range(4)):
        got = [post.take(rank, key, WAIT_S) for _ in range(6)]
        assert sorted(got, key=lambda each: each[1][0]) == [
            (rank, bytes([urgent, turn, rank]) + key) for urgent in (0, 1) for turn in range(3)]
        assert post.take(rank, key, 0) is None


def test_messages_keep_their_order_and_their_keys(run):
    all_talk_to_all([run.post(rank) for rank in range(4)])


def test_a_world_of_thousands_gets_on_with_its_small_first_windows(run):
    sites, body = (Site("a", 0, 4096), Site("b", 1, 4096)), os.urandom(BODY_BYTES_MAX)
    a = run.post(0, sites=sites)
    far = [Post(run.place(2)._replace(sites=sites, rank=rank), 0) for rank in (4096, 8191)]
    run.posts += far
    for _ in range(8):
        a.send([4096, 8191], b"k", body)
    assert all(post.take(0, b"k", WAIT_S) == (0, body) for post in far * 8)
    a.send(range(8192), b"all", body)
    assert far[1].take(0, b"all", WAIT_S) == (0, body)


def test_bodies_and_what_crosses(run):
    a, near, b, c = (run.post(rank) for rank in range(4))
    large = os.urandom(BODY_BYTES_MAX)
    for body in (b"", large, memoryview(large)[5:], memoryview(bytearray(large)).cast("f"),
                 memoryview(bytearray(large))[::2], memoryview(bytearray())):
        a.send([0, 1], b"k", body)
        assert near.take(ANYONE, b"k", WAIT_S) == a.take(0, b"k", 0) == (0, bytes(body))
    assert a.sent_bytes == 0
    a.send([2, 3], b"k", large)
    assert b.take(0, b"k", WAIT_S) == c.take(0, b"k", float("inf")) == (0, large)
    assert len(large) < a.sent_bytes < len(large) + 200
    for wrong in (([4], b"", b""), ([-1], b"", b""), ([1], b"k" * 97, b""), ([1], "text", b""),
                  ([1], b"", large + b"x"), ([1], b"", bytes(URGENT_BYTES_MAX + 1), True)):
        with pytest.raises(ValueError, match=r"at most|has no rank"):
            a.send(*wrong)


def row_of(values):
    return Row(b"row", 3, values.buffer_info()[0], len(values) * values.itemsize)


def send_row(post, to, values):
    post.send_row(to, row_of(values), False, lambda: None)


def take_row(post, sender, into, use=COPY):
    row = row_of(into)
    harness.wait_for(lambda: post.take_row(sender, row, use, WAIT_S))
    return row.done_bytes


@pytest.mark.parametrize("size", [0, 1, BODY_BYTES_MAX, 17 * BODY_BYTES_MAX + 800_001])
def test_a_row_arrives_whole_although_its_sender_has_changed_it(run, size):
    posts, right = [run.post(rank) for rank in range(4)], os.urandom(size)
    send_row(posts[0], range(4), sent := array.array("B", right))
    memoryview(sent)[:] = bytes(size)
    assert size < posts[0].sent_bytes < size * 1.001 + 200
    for post in posts:
        into = array.array("B", bytes(size))
        assert take_row(post, 0, into[:0], MEASURE) == take_row(post, 0, into) == size
        assert into.tobytes() == right and not post.take_row(0, row_of(into), COPY, 0)


def test_a_row_is_written_only_within_its_memory_and_its_call(run):
    a, b, into = run.post(0), run.post(2), array.array("B", bytes(3 * BODY_BYTES_MAX))
    assert not b.take_row(0, row := row_of(into), COPY, 0.01)
    send_row(a, [2], array.array("B", b"x" * (len(into) - 1)))
    assert take_row(b, 0, into, MEASURE) == len(into) - 1 and b"x" not in into.tobytes()
    row.size_bytes = 2 * BODY_BYTES_MAX - 1
    assert b.take_row(0, row, COPY, 0) and row.done_bytes == len(into) - 1
    assert into.tobytes().rfind(b"x") == BODY_BYTES_MAX - 1
    a.close()
    with pytest.raises(WorldLost, match=r"rank 0 \(site a\) has ended"):
        take_row(b, 0, into)


def test_two_ranks_add_each_others_rows_to_the_same_bits(run):
    posts, draw = [run.post(0), run.post(2)], random.Random(1)
    rows = [array.array("f", draw.randbytes(BODY_BYTES_MAX + 44)) for _ in posts]
    assert any(x != x and y != y for x, y in zip(*rows))
    right = array.array("f", (x + y if x + y == x + y else float("nan") for x, y in zip(*rows)))
    for post, other, row in zip(posts, (2, 0), rows):
        send_row(post, [other], row)
    for post, other, row in zip(posts, (2, 0), rows):
        take_row(post, other, row, ADD_FP32)
        assert row.tobytes() == right.tobytes()


def test_starts_channels_and_programs_stay_apart(run):
    parent = run.post(0, channel=1)
    parent.send([2], b"k", b"parent")
    run.post(0, start=1 << 62).send([2], b"k", b"another start")
    for body in b"first", b"second":
        post = run.post(0)
        post.send([2], b"k", body)
        post.close()
    for body in b"first", b"second":
        post = run.post(2)
        assert post.take(0, b"k", WAIT_S) == (0, body)
        with pytest.raises(WorldLost, match=r"rank 0 \(site a\) has ended"):
            post.take(0, b"k", WAIT_S)
        post.send([0], b"k", b"too late")
        assert post.take(ANYONE, b"k", 0.01) is None
        post.close()
    assert run.post(2, channel=1).take(0, b"k", WAIT_S) == (0, b"parent")


def test_a_full_window_holds_up_bulk_only_and_opens_without_a_take(run):
    a, b, body = run.post(0), run.post(2), bytes(BODY_BYTES_MAX)
    for _ in range(128):
        a.send([3], b"k", body)
    with ThreadPoolExecutor() as pool:
        more = pool.submit(a.send, [3], b"k", body)
        a.send([2], b"k", b"quick", urgent=True)
        came = b.take(0, b"k", WAIT_S), b.take(0, b"k", 0.2), more.done()
        late = run.post(3)
        more.result(WAIT_S)
    assert came == ((0, b"quick"), None, False)
    assert all(late.take(0, b"k", WAIT_S) == (0, body) for _ in range(129))


def test_a_signal_handler_and_a_close_end_a_wait(run):
    post = run.post(0)
    before = signal.signal(signal.SIGUSR1, lambda *_: post.close())
    threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGUSR1)).start()
    with pytest.raises(WorldLost, match="has closed"):
        post.take(2, b"k", WAIT_S)
    signal.signal(signal.SIGUSR1, before)
    with pytest.raises(WorldLost, match="has closed"):
        post.send([2], b"k", b"")


FORKS = """
import os, sys
from viaduct.common.messages import place, post
mail = post.Post(place.from_environment(), 0)
if not os.fork():
    sys.exit()
os.wait()
if not os.fork():
    sys.exit(len(sys.stdin.read()))
mail.send([0], b"k", b"alive")
sys.stdin.read()
"""


def test_forked_children_neither_close_a_post_nor_hide_a_death(run):
    post = run.post(0)
    env = {**os.environ, VARIABLE: run.place(1).encode(), "PYTHONPATH": harness.ROOT / "python"}
    with subprocess.Popen([sys.executable, "-c", FORKS], stdin=subprocess.PIPE, env=env) as rank:
        assert post.take(1, b"k", WAIT_S) == (1, b"alive")
        rank.kill()
        for sender in ANYONE, 1:
            with pytest.raises(WorldLost, match=r"rank 1 \(site a\) has died"):
                post.take(sender, b"k", WAIT_S)


def bytes_in_cells(access):
    """Returns how much of such mappings this process has touched: r-- receives, rw- sends."""
    found = re.findall(rf" {access}s .*viaduct-cells.*\n(?:.*\n)*?Rss: +(\d+)",
                       Path("/proc/self/smaps").read_text())
    return sum(map(int, found)) << 10


def test_large_messages_on_a_node_take_shared_memory_until_it_is_full(run):
    gc.collect()    # earlier posts may still hold some
    a, b = run.post(0), run.post(1)
    before = {access: bytes_in_cells(access) for access in ("r--", "rw-")}
    a.send([1], b"first", bytes(BODY_BYTES_MAX))
    assert b.take(0, b"first", WAIT_S)
    sent, into = (array.array("B", make(80 * BODY_BYTES_MAX + 5)) for make in (os.urandom, bytes))
    send_row(a, [1], sent)
    assert take_row(b, 0, into, MEASURE) == len(sent)
    assert bytes_in_cells("rw-") > before["rw-"] + BODY_BYTES_MAX
    a.close()
    assert take_row(b, 0, into) == len(sent) and into == sent
    assert 64 <= (bytes_in_cells("r--") - before["r--"]) // BODY_BYTES_MAX <= 68


DIES = """
import time
from viaduct.common.messages import place, post
mail = post.Post(place.from_environment(), 0)
mail.send([0], b"k", bytes(1 << 20))
mail.take(0, b"go", 60)
for number in range(8):
    mail.send([2], b"k", bytes([number]) * (1 << 20))
mail.send([0], b"sent", b"")
time.sleep(60)
"""


def test_shared_memory_outlives_a_killed_rank_and_a_killed_server(workspace):
    with Run(workspace, hub=False) as run:
        sites = Site("a", 0, 3), Site("b", 1, 1)
        first, place = run.post(0, sites=sites), run.place(1)._replace(sites=sites)
        env = {**os.environ, VARIABLE: place.encode(), "PYTHONPATH": harness.ROOT / "python"}
        with subprocess.Popen([sys.executable, "-c", DIES], env=env) as rank:
            assert first.take(1, b"k", WAIT_S)
            first.send([1], b"go", b"")
            assert first.take(1, b"sent", WAIT_S)
            rank.kill()
        servers = [pid for pid, _ in harness.processes(run.dir, "ps")]
        assert any(re.search(r" r--s .*viaduct-cells", Path(f"/proc/{pid}/maps").read_text())
                   for pid in servers)
        late = Post(run.place(0)._replace(sites=sites, rank=2), 0)
        run.posts.append(late)
        with pytest.raises(WorldLost, match=r"rank 1 \(site a\) has died"):
            late.take(1, b"none", WAIT_S)
        harness.kill_together(servers)
        with pytest.raises(WorldLost, match="has lost parameter server"):
            late.take(0, b"none", WAIT_S)
        for number in range(8):
            assert late.take(1, b"k", 0) == (1, bytes([number]) * BODY_BYTES_MAX)


def test_a_rank_must_be_at_the_site_of_its_certificate(run):
    with pytest.raises(WorldLost, match="rank 2 is not at the site of this certificate"):
        run.post(2, servers=run.place(0).servers)


class Breaking:
    """Forwards to a port of the run, and breaks each connection after so many bytes one way."""

    limit_bytes = 700_000

    def __init__(self, port):
        self.listener, self.breaks = socket.create_server(("127.0.0.1", 0)), 0
        threading.Thread(target=self.accept, args=(port,), daemon=True).start()

    def accept(self, port):
        with contextlib.suppress(OSError), self.listener:
            while True:
                ends = self.listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                for pair in ends, ends[::-1]:
                    threading.Thread(target=self.copy, args=pair, daemon=True).start()

    def copy(self, source, to):
        left = self.limit_bytes
        with source, contextlib.suppress(OSError):
            try:
                while left and (data := source.recv(min(left, 65536))):
                    to.sendall(data)
                    left -= len(data)
                self.breaks += not left
            finally:
                to.shutdown(socket.SHUT_RDWR)


def test_through_a_hub_with_broken_connections_and_a_revocation(workspace):
    with Run(workspace, hub=True) as run:
        all_talk_to_all([run.post(rank) for rank in range(4)])

        run.next_start()
        port = int(re.search(r"tls:127\.0\.0\.1:(\d+)", run.place(0).servers)[1])
        way = Breaking(port)

        def lead_to(gateway_port):
            for site in "ab":
                path = workspace / f"join-{site}/state/coordinator.addr"
                draft = path.with_suffix(".draft")
                draft.write_text(re.sub(r"(gateway:.*:)\d+", rf"\g<1>{gateway_port}",
                                        path.read_text()))
                draft.replace(path)
        lead_to(way.listener.getsockname()[1])
        a, b = run.post(0), run.post(2)
        bodies = [os.urandom(50_000) for _ in range(100)]
        for body in bodies:
            a.send([2], b"k", body)
        a.close()
        assert [b.take(0, b"k", WAIT_S)[1] for _ in bodies] == bodies
        with pytest.raises(WorldLost, match="has ended"):
            b.take(0, b"k", WAIT_S)
        assert way.breaks >= 10

        run.next_start()
        way.limit_bytes, way.breaks = 3_500_000, 0
        a, b = run.post(0), run.post(2)
        sent, into = (array.array("B", make(15_000_001)) for make in (os.urandom, bytes))
        send_row(a, [2], sent)
        assert take_row(b, 0, into) == len(sent) and into == sent and way.breaks >= 4

        run.next_start()
        way.listener.shutdown(socket.SHUT_RDWR)
        lead_to(port)
        a, b = run.post(0), run.post(2)
        assert run.viaduct("revoke", run.dir, "--site", "b").wait(WAIT_S) == 0
        with pytest.raises(WorldLost, match=r"rank 2 \(site b\) has died or lost"):
            a.take(2, b"k", WAIT_S)
        with pytest.raises(WorldLost, match="revoked"):
            b.take(0, b"k", WAIT_S)

        harness.kill_together([pid for pid, _ in harness.processes(run.dir, "ps")])
        with pytest.raises(WorldLost, match=r"has lost parameter server 0 \(site hub\)"):
            a.take(1, b"k", WAIT_S)
