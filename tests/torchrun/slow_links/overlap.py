"""overlap.py FOLDER: DDP trains on while a change crosses, and each save gets the plain mean."""
import sys
import time
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from common import PLACE, RANK, SIZE, flat, loss, net, same, sgd, train
from delayed import Sites, gradient, mean
from torch.nn.parallel import DistributedDataParallel

from viaduct.torchrun import channel, rank
from viaduct.torchrun.sight import loggers

SITE = PLACE.site


class Training:
    def __init__(self, inner=None):
        self.model, self.step = DistributedDataParallel(inner or net()), 0
        self.weights, self.optimizer = list(self.model.parameters()), sgd(self.model)

    def until(self, end, skips=()):
        train(self.model, [self.optimizer], range(self.step, end), skips)
        self.step = end
        return self

    def saved(self):
        return self.model.state_dict().values()


def after_site(site, name):
    """Holds the other site until this one is here, without a call between them."""
    gate = Path(sys.argv[1], name)
    if site == SITE:
        gate.touch()
    while not gate.exists():
        time.sleep(0.01)


def saves_get_the_mean_and_change_no_bit():
    quiet, wanted = Training().until(36), Sites()
    own, it = flat(quiet.weights), Training()
    for end in 3, 10, 11, 14, 15, 20, 23, 30, 36:
        same(it.until(end).weights, wanted.until(end).weights[SITE])
        last = flat(it.weights)
        same(it.saved(), wanted.saved())
        dist.broadcast(first := flat(it.weights), 0)
        same(it.weights, first, 0)
    assert torch.equal(last, own)


def an_evaluation_gets_the_mean():
    it = Training().until(10)
    loss(it.model, 10)      # departs, and no step follows
    same(it.saved(), Sites().until(10).saved())
    it.until(12).model.eval()
    same(it.weights, Sites().until(12).saved())


def a_site_trains_on_before_the_other_has_departed():
    it, wanted = Training().until(14 if SITE else 8), Sites().until(16)
    after_site(1, "departed")
    if RANK == 0:
        same(it.saved(), mean([wanted.history[8][0], wanted.history[10][1]]))
    same(it.until(16).saved(), wanted.saved())


def rank_0_saves_in_an_overlap_that_the_other_site_has_left():
    for ahead in 17, 23:
        it, wanted = Training().until(ahead if SITE else 12), Sites().until(26)
        after_site(1, f"at-{ahead}")
        if RANK == 0:       # the other site's steps of that round count, but not its outer step
            there, merged = wanted.history, Sites().until(15)
            steps = there[min(ahead, 20)][1] - merged.common
            same(it.saved(), mean([there[12][0], there[10][1] + steps]))
            after_site(0, f"saved-{ahead}")
        elif SITE:
            after_site(0, f"saved-{ahead}")
        same(it.until(26).saved(), wanted.saved())


def each_rank_carries_a_part_of_a_large_change():
    line = torch.nn.Linear(1 << 19, 1, bias=False)
    weight, ramp = torch.nn.init.zeros_(line.weight), torch.linspace(0, 0.1, line.in_features)
    model, optimizer = DistributedDataParallel(line), sgd(line)
    before_bytes = rank.mail().sent_bytes
    for step in range(15):
        model(ramp * (1 + SITE)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == (12 if SITE else 8):
            after_site(1, "large")
    same([weight], -0.1 * ramp * (0.7 * 1.7 * 10 * mean([1, 2]) + 5 * (1 + SITE)))
    share = (rank.mail().sent_bytes - before_bytes) / weight.nbytes
    dist.all_reduce(torch.zeros(1))     # no site asks for a save before that count
    assert 0.7 < share * len(PLACE.ranks_of(SITE)) < 1.3, share


def a_short_run_has_less_momentum():
    with mock.patch.object(loggers, "_planned_steps", channel.steps() + 26):
        same(Training().until(26).saved(), Sites(momentum=0.6).until(26).saved())


def one_site_skips_steps():
    skips = {(1, 2), (1, 9), (0, 13), (1, 15)}
    same(Training().until(26, skips).saved(), Sites().until(26, skips).saved())
    dist.all_gather_object(counts := [0] * SIZE, channel.steps())
    assert len(set(counts)) == 1, counts


def a_change_does_not_land_on_loaded_weights():
    it, wanted = Training().until(12), Sites(step=12).until(22)
    it.model.module.load_state_dict(net().state_dict())
    same(it.until(16).weights, wanted.history[16][SITE])
    same(it.saved(), mean(wanted.history[16]))
    same(it.until(22).saved(), wanted.saved())


def change(buffers, step, site):
    """Changes a running variance, a counter that is reset in an overlap, and a ring's indices."""
    variance, tokens, indices = buffers[:3]
    variance.lerp_(torch.tensor(0.5 ** step + 9 * site), 0.1)
    tokens.mul_(step != 22).add_(7 + site)
    indices.add_(1 + site).remainder_(17)


def with_buffers():
    inner = net()
    for name, value in {"variance": torch.ones(3), "tokens": torch.tensor(0),
                        "indices": torch.arange(6).view(2, 3).T, "empty": torch.ones(0),
                        "table": torch.ones(1 << 16)}.items():
        inner.register_buffer(name, value)
    it = Training(inner)
    inner.register_forward_pre_hook(
        lambda *_: change(list(inner.buffers()), it.step, SITE) if inner.training else None)
    return it


def a_merge_gives_all_sites_the_present_buffers_of_rank_0():
    it = with_buffers()
    wanted = [[each.clone() for each in it.model.buffers()] for _ in range(2)]
    for step in range(36):
        if step == 8:
            before_bytes = rank.mail().sent_bytes
        if step == 24 and RANK == 0:
            with torch.no_grad():
                loss(it.model.eval(), 0)
            it.model.train()
        if step in (14, 24, 34):
            wanted[1] = [each.clone() for each in wanted[0]]
        for site, buffers in enumerate(wanted):
            change(buffers, step, site)
        assert all(map(torch.equal, it.until(step + 1).model.buffers(), wanted[SITE])), step
    assert rank.mail().sent_bytes - before_bytes < it.model.module.table.nbytes


def the_first_site_does_not_wait_for_buffers():
    it = with_buffers().until(12 if SITE else 18)
    after_site(0, "shared")
    assert it.until(18).model.module.tokens == 18 * 7 + 4 * SITE


def buffers_cross_also_without_a_broadcast_of_ddp():
    """Lightning's manual optimization turns that broadcast off."""
    it = with_buffers()
    for step in range(21):
        it.model.require_forward_param_sync = False
        it.until(step + 1)
    assert it.model.module.tokens == 21 * 7 + SITE


def no_site_waits_for_equal_buffers():
    inner = net()
    inner.register_buffer("table", torch.ones(3))
    it = Training(inner).until(18 if SITE else 12)
    after_site(1, "equal")
    it.until(18)


def before_a_step_that_has_tried_other_weights():
    """Its sums 10 and 14 are trials, so the departure and the merge both fall inside that step."""
    it, wanted = Training().until(9), Sites().until(9)
    kept = [each.data.clone() for each in it.weights]
    loss(it.model, 9).backward()
    for _ in range(6):
        it.weights[0].data.add_(0.1)
        (0 * loss(it.model, 9)).backward()
    for each, value in zip(it.weights, kept):
        each.data.copy_(value)
    merged = wanted.common - 0.7 * 1.7 * (wanted.common - wanted.saved())
    return it, merged, 0.1 * gradient(wanted.weights[SITE], 9, PLACE.ranks_of(SITE))


def a_step_that_tries_other_weights_gets_the_merge_at_its_end():
    it, merged, step = before_a_step_that_has_tried_other_weights()
    it.optimizer.step()
    same(it.weights, merged - step)


def a_save_gets_that_merge_if_the_step_is_skipped():
    it, merged, step = before_a_step_that_has_tried_other_weights()
    same(it.saved(), merged)
    dist.barrier()      # a late save would also get the next step of a site that has ended
    it.optimizer.step()
    same(it.weights, merged - step)


def the_other_site_ends_before_its_departure():
    it, wanted = Training().until(8 if SITE else 12), Sites().until(12)
    if RANK == 0:
        same(it.saved(), mean([wanted.history[12][0], wanted.history[8][1]]))


for case in (buffers_cross_also_without_a_broadcast_of_ddp,
             saves_get_the_mean_and_change_no_bit, an_evaluation_gets_the_mean,
             a_site_trains_on_before_the_other_has_departed,
             rank_0_saves_in_an_overlap_that_the_other_site_has_left,
             each_rank_carries_a_part_of_a_large_change,
             a_short_run_has_less_momentum, one_site_skips_steps,
             a_change_does_not_land_on_loaded_weights,
             a_merge_gives_all_sites_the_present_buffers_of_rank_0,
             the_first_site_does_not_wait_for_buffers, no_site_waits_for_equal_buffers,
             a_step_that_tries_other_weights_gets_the_merge_at_its_end,
             a_save_gets_that_merge_if_the_step_is_skipped,
             the_other_site_ends_before_its_departure):
    print(case.__name__, flush=True)
    case()
