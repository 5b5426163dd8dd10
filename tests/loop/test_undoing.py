"""A merge counts as undone only if a second copy of the weights lets the sites drift apart."""
import itertools

import pytest
import torch

from viaduct.common.local_steps.undoing import Undoing


def findings(seed, every, rate, batch, limit=torch.inf, hides=False, dtype=torch.float32):
    """Trains a linear model with DiLoCo, at two sites that want other weights.

    Returns for each finding whether it is sure.
    """
    drawn = torch.Generator().manual_seed(seed)
    wanted = torch.randn(2, 12, 8, generator=drawn)
    common = (0.02 * torch.randn(12, 8, generator=drawn)).to(dtype).float()
    kept, momentum = common.repeat(2, 1, 1), 0.0
    weights, undoing, found = kept.to(dtype, copy=True), Undoing(), set()
    for step in range(1, (60 if hides else 30) * every + 1):
        x = torch.randn(2, batch, 12, generator=drawn)
        gradient = x.mT @ x @ (weights - wanted) / batch
        kept = ((kept if hides else weights) - rate * gradient).clamp(-limit, limit)
        weights.copy_(kept)
        undoing.end_step(step)
        if step % every == 0:
            if finding := undoing.verdict():
                found.add(finding.is_sure)
            undoing.before_merge({"weight": weights[0]}, step)
            change = common - weights.float().mean(0)
            momentum = 0.3 * momentum + change
            common = common - 0.7 * (change + 0.3 * momentum)
            weights.copy_(common)
            undoing.after_merge()
    return found


@pytest.mark.parametrize("every", [1, 2, 8])
def test_a_second_copy_is_found(seed, every):
    assert True in findings(seed, every, 0.005, 32, hides=True)


@pytest.mark.parametrize("rate", [5e-3, 2e-5, 5e-6])
def test_a_second_copy_is_found_although_bf16_rounds_its_steps_away(seed, rate):
    assert True in findings(seed, 8, rate, 32, hides=True, dtype=torch.bfloat16)
    assert not findings(seed, 8, rate, 32, dtype=torch.bfloat16)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("every", [1, 2, 8])
def test_a_clamp_or_a_large_rate_is_no_sure_finding(seed, every, dtype):
    """With the rate 1 and a large batch, one step leads to the site's own optimum."""
    for (rate, batch), limit in itertools.product([(0.05, 1), (0.3, 4), (1, 512)],
                                                  [0.05, torch.inf]):
        assert True not in findings(seed, every, rate, batch, limit, dtype=dtype), (rate, limit)


def test_reversed_merges_without_a_drift_are_still_named(seed):
    assert findings(seed, 8, 1, 512) == {False}
