"""Runs of overlap_job.py, and what the manual says they compute, in plain PyTorch."""
import copy
import math

import harness
import torch
import torch.nn.functional as F
from loop import overlap_job as job
from loop import own_runs


def two_bits(change, density):
    """What top-k sends of a tensor that is one group."""
    values = change.flatten().tolist()
    largest = sorted(range(len(values)), key=lambda i: -abs(values[i]))
    kept = [i for i in largest[:math.ceil(density * len(values))] if values[i]]
    middle = sum(abs(values[i]) for i in kept) / max(len(kept), 1)
    sent = [0.0] * len(values)
    for is_large in (False, True):
        alike = [i for i in kept if (abs(values[i]) > middle) == is_large]
        for i in alike:
            sent[i] = math.copysign(sum(abs(values[j]) for j in alike) / len(alike), values[i])
    return torch.tensor(sent).view_as(change)


class Site:
    def __init__(self, model, readers):
        self.model, self.readers = copy.deepcopy(model), readers
        self.weights = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.SGD(self.weights, lr=job.LR, momentum=0.9)
        self.residuals = [torch.zeros_like(w) for w in self.weights]
        self.sent_weights = None

    def step(self, batches):
        """The first rank's buffer counts, so its batch is the last."""
        losses = [F.cross_entropy(self.model(x), y) for x, y in reversed(batches)][::-1]
        gradients = [torch.autograd.grad(loss, self.weights) for loss in losses]
        for weight, each in zip(self.weights, zip(*gradients)):
            weight.grad = sum(each) / len(each)
        self.optimizer.step()
        return [loss.item() for loss in losses]

    @torch.no_grad()
    def send(self, common, density):
        self.sent_weights = [w.clone() for w in self.weights]
        changes = [c - w for c, w in zip(common, self.weights)]
        if not density:
            return changes
        wanted = [0.95 * residual + change for residual, change in zip(self.residuals, changes)]
        sent = [two_bits(each, density) for each in wanted]
        self.residuals = [a - b for a, b in zip(wanted, sent)]
        return sent


class Reference:
    """between: as in the spec, with all of its keys that matter."""

    def __init__(self, ranks, between):
        self.x, self.y, model = job.problem()
        self.between, self.readers = between, sum(ranks)
        self.sites = [Site(model, range(sum(ranks[:i]), sum(ranks[:i + 1])))
                      for i in range(len(ranks))]
        self.common = [weight.detach().clone() for weight in self.sites[0].weights]
        self.momentum = [torch.zeros_like(c) for c in self.common]
        self.step = self.round_began = 0
        self.crossing = None

    def round_length(self):
        every, growth = self.between["every"], self.between["growth"]
        return max(1, min(every, self.round_began // growth)) if growth else every

    def send(self):
        sent = [[len(site.readers) * each
                 for each in site.send(self.common, self.between.get("density"))]
                for site in self.sites]
        mean = [sum(each) * (1 / self.readers) for each in zip(*sent)]
        self.crossing, self.round_began = (mean, self.step - self.round_began), self.step

    @torch.no_grad()
    def merge(self, plain=False):
        trained_on = self.step > self.round_began
        (mean, steps), self.crossing = self.crossing, None
        outer = self.between["outer"]
        if outer == "auto":
            outer = {"lr": 0.7, "momentum": 0.7 if self.round_began < 8 else 0.6}
        lr, beta = outer["lr"], outer["momentum"]
        if steps < 10:
            lr, beta = lr + beta / 3, beta / 2
        self.momentum = [beta * m + g for m, g in zip(self.momentum, mean)]
        if plain and not trained_on:
            lr, beta = 1, 0
        before = self.common
        self.common = [c - lr * (g + beta * m) for c, g, m in zip(self.common, mean, self.momentum)]
        for site in self.sites:
            if plain:
                for weight, sent, c, g in zip(site.weights, site.sent_weights, before, mean):
                    weight.copy_(c + (weight - sent) - g)
                continue
            for weight, sent, common, residual in zip(site.weights, site.sent_weights, self.common,
                                                      site.residuals):
                unsent = residual.clone() if trained_on else 0
                weight.copy_(common + (weight - sent - 0.98 * unsent))
                residual -= unsent

    def train(self, means=()):
        """What each rank of the job saves."""
        seen, size = {"means": [], "evaluations": []}, job.BATCH * self.readers
        for epoch in range(job.EPOCHS):
            for first in range(0, job.SAMPLES, size):
                if self.step - self.round_began == self.round_length():
                    self.send()
                delay = min(self.between.get("overlap", 0), 3 * self.round_length() // 4)
                if self.crossing and self.step == self.round_began + delay:
                    self.merge()
                rows = [list(range(first + i, min(first + size, job.SAMPLES), self.readers))
                        for i in range(self.readers)]
                losses = [loss for site in self.sites for loss in site.step(
                    [(self.x[rows[i]], self.y[rows[i]]) for i in site.readers])]
                if self.step in means:
                    seen["means"].append(sum(losses) / len(losses))
                self.step += 1
            plain = self.between["outer"] == "auto" and (
                epoch + 1 == job.EPOCHS or self.step >= 4 * self.between["every"] * (epoch + 1))
            if self.crossing:
                self.merge(plain)
            self.send()
            self.merge(plain)
            with torch.no_grad():
                seen["evaluations"].append([F.cross_entropy(site.model(self.x), self.y).item()
                                            for site in self.sites for _ in site.readers])
        model = self.sites[0].model
        return {"weights": [p.detach() for p in model.parameters()], "buffer": model.newest, **seen}


def spec_of(folder, ranks, between, *args, faults=(), means=(), **top):
    return own_runs.write_spec(
        folder, own_runs.HERE / "overlap_job.py", folder, "--faults", ",".join(faults),
        "--means", ",".join(map(str, means)), *args, ranks=ranks,
        sync={"between": {"mode": "local", **between}}, **top)


def results(folder):
    return [torch.load(path) for path in sorted(folder.glob("rank-*.pt"))]


def assert_as_the_reference(folder, ranks, between, faults=(), means=()):
    """Bit for bit, so one run shows both the algorithm and that its faults changed nothing."""
    assert [fault for i, fault in enumerate(faults) if not (folder / f"fault-{i}").exists()] == []
    wanted, found = Reference(ranks, between).train(means), results(folder)
    assert len(found) == sum(ranks)
    for rank in found:
        torch.testing.assert_close(rank["weights"], wanted["weights"], rtol=0, atol=0)
        torch.testing.assert_close(rank, wanted, rtol=1e-6, atol=0)
    report = harness.report(folder / "run")
    assert report["ledger"] == {"passes": job.EPOCHS, "missing": 0, "duplicated": 0}
    assert report["samples"] == job.EPOCHS * job.SAMPLES
    assert not any(restart["lost_steps"] for restart in report["restarts"])
    lines = harness.json_lines(folder / "run/metrics.jsonl")
    assert sum(line["samples"] for line in lines) == job.EPOCHS * job.SAMPLES


def start_until(spec, *tokens):
    """Returns the run's process when the script has made these files."""
    process = harness.start(spec, spec.parent / "run")
    harness.wait_for(lambda: all((spec.parent / name).exists() for name in tokens),
                     own_runs.TIMEOUT_S, running=[process], story=spec.parent / "run")
    assert process.poll() is None, harness.logs(spec.parent / "run")
    return process


def stop(spec, process):
    """Returns the report."""
    harness.viaduct("stop", spec.parent / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    report = harness.report(spec.parent / "run")
    assert report["status"] == "stopped", harness.logs(spec.parent / "run")
    return report


def rows_spec(folder, kind, fault, wait="10m", overlap=2, **top):
    """Of overlap_rows.py. Changes depart before every fourth step, and are merged two later."""
    between = {"mode": "local", "every": 4, "growth": 0, "wait": wait,
               "outer": {"lr": 1, "momentum": 0}, **({"overlap": overlap} if overlap else {})}
    return own_runs.write_spec(folder, own_runs.HERE / "overlap_rows.py", folder, kind, fault,
                               sync={"between": between}, **top)


def marks_of_rows(folder, report):
    """By row, step and site. Checks that each row is in the weights once."""
    marks, *others = (torch.load(path) for path in sorted(folder.glob("?.pt")))
    assert all(torch.equal(marks, other) for other in others)
    assert marks.count_nonzero(dim=1).tolist() == [1] * len(marks)
    assert report["ledger"] == {"passes": 1, "missing": 0, "duplicated": 0}
    assert report["samples"] == len(marks)
    return marks.view(len(marks), -1, 2)
