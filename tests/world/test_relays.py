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
        assert used == {ranks[b].lines[line] for line in ranks[b].lines_from[a // 2]}
        assert {line.server for line in used} == {
            server for server in servers if server.site == through[a // 2][b // 2]}


def test_the_ranks_of_a_site_begin_at_different_servers():
    servers = [Server(slot, slot // 8, "", 1, "address", True) for slot in range(16)]
    sites = (Site("", 0, 8), Site("", 1, 8))
    ranks = [Relays(Place(1, sites, rank, "", 0), servers) for rank in range(8)]
    assert {own.lines[lines[own.first(KEYS[0], len(lines))]].server for i, own in enumerate(ranks)
            for lines in own.split([i + 8], False)} == set(servers[8:])
