"""Drawn nodes, ranks and events on the test cluster give the undisturbed result."""
import grounds
import pytest
from cluster import rig

DRAWN = 10


def test_the_seeds_draw_each_size_and_event():
    drawn = [grounds.draw(seed) for seed in range(100)]
    assert drawn == [grounds.draw(seed) for seed in range(100)]
    assert {(each.nodes, each.node_ranks) for each in drawn} == {(2, 1), (2, 2), (3, 1), (3, 2)}
    assert {event.kind for each in drawn for event in each.events} == set(grounds.CAUSES)


@pytest.mark.full
@pytest.mark.parametrize("index", range(DRAWN))
def test_a_drawn_ground(program, seed, index):
    if reason := rig.why_not():
        pytest.skip(reason)
    ground = grounds.draw(DRAWN * seed + index)
    print(ground)
    grounds.play(ground)
