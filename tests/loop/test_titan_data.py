"""The cursors of torchtitan's loader. tests/long/test_torchtitan.py runs torchtitan itself."""
import importlib
import pickle
import random
import types

import pytest

MARKS = "b'{}[](),:9-"


@pytest.fixture
def data(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "python")
    return importlib.import_module("viaduct.integrations.torchtitan.data")


class Counter:
    """Share i of n has the rows i, i + n, ... Its state has a pickle, as torchtitan's."""

    def __init__(self, dp_rank, dp_world_size):
        self.next, self.stride = dp_rank, dp_world_size

    def __iter__(self):
        while True:
            self.next += self.stride
            yield self.next - self.stride

    def state_dict(self):
        return {"parent": {"hf": pickle.dumps({3: (self.next, None)})}}

    def load_state_dict(self, state):
        self.next = pickle.loads(state["parent"]["hf"])[3][0]

    def close(self):
        pass


def step(ranks):
    for name, shares in ranks.items():
        shares.open(list(ranks), name)
    taken = [next(shares) for shares in ranks.values()]
    for shares in ranks.values():
        shares.commit({name: each.cursor() for name, each in ranks.items()})
    return taken


def test_each_row_comes_once_when_a_site_returns_and_in_another_mesh(data):
    def made(state=None):
        shares = data.Shares(types.SimpleNamespace(max_num_documents=None, build=Counter), {})
        shares.divide(["a/0", "a/1", "b/0"])
        if state:
            shares.load_state_dict(state.state_dict())
        return shares

    ranks = {name: made() for name in ("a/0", "a/1", "b/0")}
    assert step(ranks) == [0, 1, 2]
    del ranks["b/0"]
    assert step(ranks) == [3, 4]
    ranks["b/0"] = made(ranks["a/0"])
    assert step(ranks) == [6, 7, 5]
    assert step({name: made(ranks["a/0"]) for name in ("a/0", "b/0", "b/1")}) == [9, 10, 8]
    with pytest.raises(ValueError, match="began with 3 data ranks and has 4 now"):
        step({f"a/{i}": made(ranks["a/0"]) for i in range(4)})


def test_no_bytes_of_a_cursor_reach_the_loaders_unpickling(data, seed):
    for text in (repr({"hf": pickle.dumps(1)}), repr({"other": [b"x"]}), "print(1)", "[" * 500):
        with pytest.raises(ValueError, match="damaged"):
            data.state_of(text)
    with pytest.raises(TypeError, match="only numbers and strings"):
        data.cursor_of({"other": b"x"})
    good, chance, refused = data.cursor_of(Counter(1, 2).state_dict()), random.Random(seed), 0
    for _ in range(2000):
        at = chance.randrange(len(good))
        try:
            data.state_of(good[:at] + chance.choice(MARKS) + good[at + chance.randrange(3):])
        except ValueError:
            refused += 1
    assert 0 < refused < 2000
