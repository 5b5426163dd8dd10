"""The choice of a server for a message, in each kind of topology."""
import itertools

import pytest

from viaduct.common.messages.place import Place, Site
from viaduct.common.messages.relays import Relays, Server

KEYS = [f"piece/{number}".encode() for number in range(20)]


@pytest.mark.parametrize(("public", "joined", "present", "through"), [
    ([0, 0, 1, 1, 1], [], [0, 1], [[0, 1], [0, 1]]),
    ([0], [1], [0, 1], [[0, 0], [0, 1]]),
    ([0, 0], [2], [2, 1], [[2, 0], [0, 0]]),                        # a hub
    ([0, 1], [], [2, 3, 1], [[1, 1, 1], [1, 1, 1], [1, 1, 1]]),     # site 0 is away
])
def test_a_message_takes_the_shortest_way_to_its_receiver(public, joined, present, through):
    servers = [Server(slot, site, "", 1, "address", site in public)
               for slot, site in enumerate(public + joined)]
    sites = tuple(Site("", number, 2) for number in present)
    ranks = [Relays(Place(1, sites, rank, "", 0), servers) for rank in range(2 * len(sites))]
    for a, b in itertools.permutations(range(len(ranks)), 2):
        used = {ranks[a].lines[lines[ranks[a].first(key, len(lines))]] for key in KEYS
                for urgent in (False, True) for lines in ranks[a].split([b], urgent)}
        assert used == {ranks[b].lines[line] for line in ranks[b].lines_from(a)}
        assert {line.server for line in used} == {
            server for server in servers if server.site == through[a // 2][b // 2]}


def test_the_ranks_of_a_site_begin_at_different_servers():
    servers = [Server(slot, slot // 8, "", 1, "address", True) for slot in range(16)]
    sites = (Site("", 0, 8), Site("", 1, 8))
    ranks = [Relays(Place(1, sites, rank, "", 0), servers) for rank in range(8)]
    assert {own.lines[lines[own.first(KEYS[0], len(lines))]].server for i, own in enumerate(ranks)
            for lines in own.split([i + 8], False)} == set(servers[8:])


def narrow(sites, count, is_main=True):
    """The ranks of joined sites, as (ranks, lines), at a hub with so many servers."""
    servers = [Server(slot, 0, "", 1, "address", True) for slot in range(count)]
    sites = tuple(Site("", 1 + i, ranks, 1, lines) for i, (ranks, lines) in enumerate(sites))
    return [Relays(Place(1, sites, rank, "", 0), servers, is_main)
            for rank in range(sum(site.ranks for site in sites))]


def lines_between(ranks, a, b, urgent=False):
    return {ranks[a].lines[line] for lines in ranks[a].split([b], urgent) for line in lines}


@pytest.mark.parametrize("is_main", [True, False])
@pytest.mark.parametrize("count", [1, 2, 5, 16])
def test_with_few_lines_a_receiver_listens_exactly_where_its_sender_sends(count, is_main):
    ranks = narrow([(8, 3), (3, 1), (2, 0)], count, is_main)
    for a, b in itertools.permutations(range(len(ranks)), 2):
        assert lines_between(ranks, a, b) | lines_between(ranks, a, b, True) == {
            ranks[b].lines[line] for line in ranks[b].lines_from(a)}
    assert [len(own.lines) - 1 for own in ranks[:8]] == (
        [min(3, count)] * 8 if is_main else [1] + [0] * 7)


def test_few_lines_still_use_all_servers_and_join_the_ranks_of_one_slice():
    ranks = narrow([(8, 3), (8, 3), (4, 8)], 16)
    assert len({line for a in range(8) for line in lines_between(ranks, a, a + 8)}) == 16
    for a in range(8):
        for b in a + 8, 16 + a // 2:
            assert [line.urgent for line in lines_between(ranks, a, b)] == [False] * 3
