"""Computes in one process what rounds of 10 steps with `overlap: 4` and `outer: auto` must give."""
import torch
from common import SITES, SIZE, flat, loss, net

EVERY, OVERLAP, OUTER_LR = 10, 4, 0.7


def mean(of_sites):
    return sum(each * len(ranks) / SIZE for each, ranks in zip(of_sites, SITES))


class Sites:
    def __init__(self, start=None, memory=0, step=0, momentum=0.7):
        self.common = flat(net().parameters()) if start is None else start
        self.weights, self.sent = [self.common] * len(SITES), None
        self.memory, self.momentum, self.step, self.first = memory, momentum, step, step
        self.history = {}       # by the count of steps: each site's weights

    def until(self, end, skips=()):
        for step in range(self.step, end):
            if step > self.first and (step - self.first) % EVERY == 0:
                self.sent = self.weights
            if self.sent and (step - self.first) % EVERY == OVERLAP:
                change = self.common - mean(self.sent)
                self.memory = self.momentum * self.memory + change
                self.common = self.common - OUTER_LR * (change + self.momentum * self.memory)
                self.weights = [self.common + now - then
                                for now, then in zip(self.weights, self.sent)]
                self.sent = None
            self.history[step + 1] = self.weights = [
                each if (site, step) in skips else each - 0.1 * gradient(each, step, SITES[site])
                for site, each in enumerate(self.weights)]
        self.step = end
        return self

    def saved(self):
        return mean(self.weights)

    def restarted(self):
        """From a save inside an overlap."""
        return Sites(self.saved(), self.momentum * self.memory + self.common - mean(self.sent),
                     self.step)


def gradient(weights, step, ranks):
    torch.nn.utils.vector_to_parameters(weights.clone(), PARAMETERS)
    return flat(torch.autograd.grad(sum(loss(MODEL, step, rank) for rank in ranks) / len(ranks),
                                    PARAMETERS))


MODEL = net()
PARAMETERS = list(MODEL.parameters())
