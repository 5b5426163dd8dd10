"""The servers of a real hub add up the sums of three sites. The ranks are threads."""
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pytest
import torch
import torch.distributed as dist
from torchrun import runs
from torchrun.fake import World
from torchrun.test_collectives import in_group
from torchrun.test_post import Run

from viaduct.common.messages.mail import WorldLost
from viaduct.torchrun.gradients.codec import rounding
from viaduct.torchrun.group.observers import Treatment
from viaduct.torchrun.group.operations import collectives
from viaduct.torchrun.group.transport import all_reduce
from viaduct.torchrun.group.transport.between import Between

SIZES = [300_001, 70, 500_000, 9, 400_000]


@pytest.fixture(scope="module")
def hub():
    with harness.workspace() as folder, Run(Path(folder), hub=True, names="abc") as run:
        yield run


class AtHub:
    """As a World. lines: of each site, as in Site."""

    def __init__(self, hub, lines=(0, 0, 0)):
        hub.next_start()
        sites = tuple(site._replace(lines=count) for site, count in zip(hub.place(0).sites, lines))
        self._ranks = [(hub.place(rank)._replace(sites=sites), hub.post(rank, sites=sites))
                       for rank in range(6)]

    def run(self, function):
        with ThreadPoolExecutor(6) as pool:
            return list(pool.map(function, *zip(*self._ranks)))

    def sent_bytes(self):
        return sum(post.sent_bytes for _, post in self._ranks)


def added(world, given, op=dist.ReduceOp.AVG):
    values = given.clone()
    in_group(world, lambda group: group.allreduce(values[group.rank()], op).wait())
    bits = values.view(torch.uint8)
    assert (bits == bits[0]).all()
    return values[0].nan_to_num(7)


def drawn(monkeypatch, codec):
    monkeypatch.setattr(collectives.Collectives, "_treatment",
                        lambda *_: Treatment(rounding(codec, SIZES)))
    return torch.randn(6, sum(SIZES), generator=torch.Generator().manual_seed(1))


@pytest.mark.parametrize(("codec", "bits"), [("none", 32), ("bf16", 16), ("int8", 8.125),
                                             ("int4", 4.25)])
def test_a_hub_gives_the_bits_of_sites_without_one_for_one_tensor_each(hub, monkeypatch, codec,
                                                                       bits):
    given, world = drawn(monkeypatch, codec), AtHub(hub)
    given[2, 300_010], given[5, 800_075] = torch.inf, torch.nan     # in the two small tensors
    assert torch.equal(added(world, given), added(World(2, 2, 2), given))
    assert world.sent_bytes() < 1.01 * 3 * sum(SIZES) * bits / 8


@pytest.mark.parametrize("lines", [(0, 0, 0), (1, 0, 1)])
def test_addends_wait_for_room_at_servers_that_all_sites_have(hub, monkeypatch, lines):
    monkeypatch.setattr(all_reduce, "UNANSWERED_BYTES_MAX", 1)
    monkeypatch.setattr(all_reduce, "STRETCH_PIECES", 2)
    given = drawn(monkeypatch, "int8").bfloat16()
    assert torch.equal(added(AtHub(hub, lines), given), added(World(2, 2, 2), given))


@pytest.mark.parametrize(("dtype", "op"), [(torch.float32, "MAX"), (torch.bfloat16, "SUM"),
                                           (torch.float64, "SUM"), (torch.int32, "SUM")])
def test_the_sites_keep_what_a_server_cannot_compute(hub, monkeypatch, dtype, op):
    given, op = (9 * drawn(monkeypatch, "none")).to(dtype), getattr(dist.ReduceOp, op)
    assert torch.equal(added(AtHub(hub), given, op), added(World(2, 2, 2), given, op))


def test_calls_of_other_sizes_are_named(hub):
    def call(group):
        with pytest.raises(RuntimeError, match="do not match"):
            group.allreduce(torch.ones(100_000 + group.rank() // 4)).wait()
    in_group(AtHub(hub), call)


def test_all_sites_hear_of_one_that_ends_in_the_middle_of_a_sum(hub, monkeypatch):
    def add(between, *given):
        if between.own < 2:
            return plain(between, *given)
        between.speak()
        between._line._mail.close()
        raise WorldLost("rank 4 (site c) has ended")

    def call(group):
        with pytest.raises(WorldLost, match=r"rank 4 \(site c\) has ended"):
            group.allreduce(torch.ones(100_000)).wait()

    plain = Between.add
    monkeypatch.setattr(Between, "add", add)
    in_group(AtHub(hub), call, limit_s=30)


TRAINS = """
import hashlib, os, signal, sys, torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(700, 700))
optimizer, done = torch.optim.SGD(model.parameters(), lr=0.1), 0
if os.path.exists("out/save.pt"):
    done, weights = torch.load("out/save.pt")
    model.load_state_dict(weights)
for step in range(done + 1, 13):
    dice = torch.Generator().manual_seed(3 * step + dist.get_rank())
    loss = model(torch.randn(4, 700, generator=dice)).square().mean()
    if (str(step), dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (
            sys.argv[1], 2, "0"):
        os.kill(os.getpid(), signal.SIGKILL)    # the hub holds the addends of the others
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 4 and dist.get_rank() == 0:
        os.makedirs("out", exist_ok=True)
        torch.save([step, model.state_dict()], "out/save.pt")
print("weights", hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest())
"""


@pytest.mark.full
def test_a_kill_in_the_middle_of_a_hubs_sum_changes_no_weight(workspace):
    (script := workspace / "train.py").write_text(TRAINS)
    found = []
    for killed_at in 0, 11:
        world = runs.World(workspace / str(killed_at), script, killed_at, ranks=(1, 1, 1), hub=True,
                           saves="out", resume_args=[], sync={"between": {"codec": "bf16"}})
        run = world.start()
        joins = [world.join(site) for site in "abc"]
        assert len(world.ends(run)["restarts"]) == bool(killed_at)
        assert [each.wait() for each in joins] == [0, 0, 0]
        found += [re.search(r"weights (\w+)", world.output(site))[1] for site in "abc"]
    assert len(set(found)) == 1
