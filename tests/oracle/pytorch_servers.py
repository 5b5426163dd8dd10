"""Parameter servers and coordinator in one process, for tests of python/viaduct: what client/viaduct.h promises, without links and other processes.

A lane's contribution must not depend on which lanes its rank has, nor on restarts. So every contribution is recorded by (step, lane); a rank with fewer lanes gets
the others' from the record, and one that is made again must have the same bits."""
import ctypes
import math
import traceback
import types

import torch

from viaduct import library
from viaduct.parts import spread, steps_of_pass

STATE, FROZEN = 1, 4
# torch.manual_seed formats the stack for each kind of device that is not in use, for a later error
# message. A run seeds twice per micro-batch, and that costs more than a tiny model does.
for _device in filter(None, (getattr(torch, name, None) for name in ("cuda", "xpu", "mtia"))):
    _device.traceback = types.SimpleNamespace(**{**vars(traceback), "format_stack": list})


class Servers:
    def __init__(self, samples, batch, lanes, steps, every=1, growth=0):
        """every: local steps of a round at most, from the step / growth on (base/pace.h)."""
        self.samples, self.batch, self.lane_count, self.steps = samples, batch, lanes, steps
        self.every, self.growth, self.step = every, growth, 0
        self.record, self.values, self.failure = {}, {}, None
        self.notices, self.facts = {}, {}
        self.version, self.skipped, self.norm = 0, False, -1.0
        self.weights, self.slots = None, {}
        self.lanes_of = lambda step: range(lanes)       # of the only rank
        self.span_epochs = False
        self.ram_every, self.snapshots = 0, {}          # by (version, lane): steps, bytes
        self.puts = 0
        self.drafts = []        # per step: the tensors with a right draft, and those with a wrong one
        self.again = 0          # how many contributions come too late

    def span(self, step, lane):
        each = steps_of_pass(self.samples, self.batch)
        first, count = spread(self.samples, each)[step % each]
        at, n = spread(count, self.lane_count)[lane]
        return step // each, first + at, n

    def length(self, step):
        each = steps_of_pass(self.samples, self.batch)
        most = min(self.every, max(step // self.growth, 1) if self.growth else self.every)
        return most if self.span_epochs else min(most, each - step % each)

    def kept(self):
        """As from a checkpoint."""
        clone = Servers(self.samples, self.batch, self.lane_count, self.steps, self.every, self.growth)
        clone.__dict__.update(self.__dict__, weights=self.weights.clone(), slots={i: [s.clone() for s in v] for i, v in self.slots.items()})
        return clone


class Rank:
    """In place of library.Rank."""

    def __init__(self, servers, tensors, samples, init, optimizer, group_count, nesterov, momentum, skip_nonfinite, device=None, drafts=False, **_):
        self.takes_drafts, self.drafts = drafts, []
        self.device = device
        self.s, self.samples, self.batch, self.seed = servers, samples, servers.batch, 1
        assert samples == servers.samples
        self.rules = (optimizer, nesterov, momentum, skip_nonfinite)
        self.tensors, self.offsets, self.elements = tensors, [], 0
        self.lanes = servers.lane_count
        for t in tensors:
            size = math.prod(t.dims[:t.dim_count])
            self.offsets.append(self.offsets[t.alias - 1] if t.alias else self.elements)
            self.elements += 0 if t.alias else -(-size // 64) * 64
        self.part_offsets = self.offsets
        self.lane = {i: torch.full((self.elements,), 7.0) for i in range(servers.lane_count)}       # what was there before
        for lane in self.lane.values():
            for o, t in zip(self.offsets, tensors):     # between tensors lies nothing
                size = math.prod(t.dims[:t.dim_count])
                lane[o + size:o + -(-size // 64) * 64] = 0
                if device and t.flags == FROZEN:        # nobody puts these
                    lane[o:o + size] = 0
        self.groups, self.clip, self.joined, self.init = None, 0.0, True, init

    def init_range(self):
        return range(self.elements)

    def next(self):
        s = self.s
        if s.weights is None:
            s.weights = torch.zeros(self.elements)
            self.init(s.weights.data_ptr())
        each, length = steps_of_pass(s.samples, s.batch), s.length(s.step)
        spans = [spread(s.samples, each)[step % each] for step in range(s.step, s.step + length)]
        return library.Now(s.step >= s.steps, s.step, s.steps, s.step // each, spans[0][0], sum(n for _, n in spans), s.lanes_of(s.version),
                           0 if self.device else s.weights.data_ptr(), s.skipped, s.norm, length)

    def steps_ahead(self, step):
        return self.s.length(step)

    def local_step(self, lr):
        self.s.lr = lr

    def snapshot_due(self, lane, steps):
        return self.s.ram_every and steps % self.s.ram_every == 0

    def snapshot_save(self, lane, steps, parts):
        data = b"".join(ctypes.string_at(*part) for part in parts)
        self.s.snapshots[self.s.version, lane] = steps, data

    def snapshot_find(self, lane, max_steps):
        steps, data = self.s.snapshots.get((self.s.version, lane), (0, b""))
        return steps, len(data)

    def snapshot_load(self, lane, steps, parts):
        for address, size in parts:
            ctypes.memmove(address, self.s.snapshots[self.s.version, lane][1], size)
        return steps > 0

    def span(self, step, lane):
        return self.s.span(step, lane)

    def gradient(self, lane):
        assert lane in self.s.lanes_of(self.s.version)
        return 0 if self.device else self.lane[lane].data_ptr()

    def part(self, first, count, flat):
        last = self.tensors[first + count - 1]
        end = self.offsets[first + count - 1] + math.prod(last.dims[:last.dim_count])
        assert not self.tensors[first].alias and flat.shape == (end - self.offsets[first],)
        assert flat.dtype == torch.float32 and flat.is_contiguous()
        return slice(self.offsets[first], end)

    def fetch(self, first, count, flat, _stream):
        flat.copy_(self.s.weights[self.part(first, count, flat)])

    def put(self, lane, first, count, flat, _stream):
        self.lane[lane][self.part(first, count, flat)].copy_(flat)
        self.s.puts += 1

    def wants_drafts(self):
        return self.takes_drafts

    def draft(self, lane, first, count, flat, _stream):
        assert lane == self.s.lanes_of(self.s.version)[-1]
        self.drafts.append((sum(not t.alias for t in self.tensors[first:first + count]), self.part(first, count, flat), flat.clone()))

    def lane_done(self, lane):
        if lane == self.s.lanes_of(self.s.version)[-1]:
            right = sum(n for n, at, flat in self.drafts if torch.equal(self.lane[lane][at].view(torch.int32), flat.view(torch.int32)))
            self.s.drafts.append((right, sum(n for n, _, _ in self.drafts) - right))
            self.drafts = []

    def data_wait(self, seconds):
        pass

    def value(self, name, value):
        self.s.values[name] = value

    def notice(self, kind, text):
        (self.s.facts if kind.startswith("same/") else self.s.notices)[kind] = text

    def set_optimizer(self, groups, clip):
        self.groups, self.clip = groups, clip

    def fail(self, text, code):
        self.s.failure = text

    def leave(self):
        self.joined = False

    def contribute(self, totals):
        s, own = self.s, self.s.lanes_of(self.s.version)
        if s.again:         # lanes have moved meanwhile: the step begins anew
            s.again -= 1
            return
        assert len(totals) == len(own)
        for lane, total in zip(own, totals):
            made = self.lane[lane].clone(), total.loss_sum, total.samples, total.weight, total.nonfinite
            old = s.record.setdefault((s.version, lane), made)
            if not torch.equal(old[0].nan_to_num(nan=1e30), made[0].nan_to_num(nan=1e30)) or old[1:] != made[1:]:
                where = [self.tensors[i].name.decode() for i, o in enumerate(self.offsets) if not torch.equal(old[0][o:o + 64], made[0][o:o + 64])]
                raise AssertionError(f"step {s.version}, lane {lane} has other bits than before: {where} {old[1:]} {made[1:]}")
        if own:
            s.record[s.version] = self.groups, self.clip
        self.groups, self.clip = s.record[s.version]
        parts = [s.record[s.version, lane] for lane in range(s.lane_count)]
        self.apply(sum(p[0] for p in parts), sum(p[2] for p in parts), sum(p[3] for p in parts))
        s.loss = sum(p[1] for p in parts) / (sum(p[3] for p in parts) or sum(p[2] for p in parts))
        s.version, s.step = s.version + 1, s.step + s.length(s.step)

    def apply(self, total, samples, weight):
        s, (kind, nesterov, momentum, skip) = self.s, self.rules
        pieces = [(i, t, slice(o, o + math.prod(t.dims[:t.dim_count]))) for i, (t, o) in enumerate(zip(self.tensors, self.offsets)) if not t.alias]
        trained = [(i, t, at) for i, t, at in pieces if not t.flags]
        mean = total / (weight or samples)
        s.norm = math.sqrt(sum(mean[at].double().square().sum().item() for _, _, at in trained))
        s.skipped = skip and not math.isfinite(s.norm)
        assert skip or math.isfinite(s.norm), "the gradient is not finite"
        for _i, t, at in pieces:
            if t.flags & STATE:
                s.weights[at] += total[at] / samples
            assert t.flags != FROZEN or not total[at].any(), "a frozen tensor has a gradient"
        if s.skipped:
            return
        s.made = getattr(s, "made", 0) + 1
        factor = min(1.0, self.clip / (s.norm + 1e-6)) if self.clip else 1.0
        for i, t, at in trained:
            w, g, (lr, decay, b1, b2, eps) = s.weights[at], mean[at] * factor, self.groups[t.group]
            slot = s.slots.setdefault(i, [torch.zeros_like(g), torch.zeros_like(g)])
            if kind == 3:
                w *= 1 - lr * decay
            else:
                g = g + decay * w
            if kind == 1:
                slot[0].mul_(b1).add_(g)
                w -= lr * (g + b1 * slot[0] if nesterov else slot[0])
                continue
            slot[0].lerp_(g, 1 - b1)
            slot[1].mul_(b2).addcmul_(g, g, value=1 - b2)
            w -= lr / (1 - b1 ** s.made) * slot[0] / (slot[1].sqrt() / math.sqrt(1 - b2 ** s.made) + eps)


def serve(servers):
    """From now on viaduct's runs join these."""
    library.Rank = lambda *arguments, **fields: Rank(servers, *arguments, **fields)

