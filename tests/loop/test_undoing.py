"""A merge counts as undone only if a second copy of the weights lets the sites drift apart."""
import itertools

import pytest
import torch

from viaduct.common.local_steps.undoing import Undoing


def is_found(seed, every, rate, batch, limit=torch.inf, hides=False):
    """Trains a linear model with DiLoCo, at two sites that want other weights."""
    drawn = torch.Generator().manual_seed(seed)
    wanted, common = torch.randn(2, 12, 8, generator=drawn), torch.zeros(12, 8)
    weights, kept, momentum = torch.zeros_like(wanted), torch.zeros_like(wanted), 0.0
    undoing = Undoing()
    for step in range(1, 30 * every + 1):
        x = torch.randn(2, batch, 12, generator=drawn)
        gradient = x.mT @ x @ (weights - wanted) / batch
        kept = ((kept if hides else weights) - rate * gradient).clamp(-limit, limit)
        weights.copy_(kept)
        undoing.end_step(step)
        if step % every == 0:
            if undoing.verdict():
                return True
            undoing.before_merge({"weight": weights[0]}, step)
            change = common - weights.mean(0)
            momentum = 0.3 * momentum + change
            common = common - 0.7 * (change + 0.3 * momentum)
            weights.copy_(common)
            undoing.after_merge()
    return False


@pytest.mark.parametrize("every", [1, 2, 8])
def test_a_second_copy_is_found(seed, every):
    assert is_found(seed, every, 0.005, 32, hides=True)


@pytest.mark.parametrize("every", [1, 2, 8])
def test_a_clamp_or_a_large_rate_is_no_finding(seed, every):
    """With the rate 1 and a large batch, one step leads to the site's own optimum."""
    for (rate, batch), limit in itertools.product([(0.05, 1), (0.3, 4), (1, 512)],
                                                  [0.05, torch.inf]):
        assert not is_found(seed, every, rate, batch, limit), (rate, batch, limit)
