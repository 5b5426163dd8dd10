"""The order and the choices of bench/quality.py, with a formula in place of the training."""
import contextlib
import importlib
import math
import types

import harness


def test_it_tunes_only_the_synchronous_run_and_repeats_no_run(workspace, monkeypatch, capsys):
    monkeypatch.syspath_prepend(harness.ROOT / "bench")
    quality, made = importlib.import_module("quality"), []

    def train(_, job, between):
        made.append((job, between))
        best_lr = job.batch / 4000 * {1: 4, 2: 0.5, 3: 0.5}.get(job.seed, 1)    # seed 1 misleads
        loss = 2 + math.log(job.lr / best_lr) ** 2 + math.log(job.batch / 64) ** 2
        above = 1.01 + (between["outer"] != "auto") if between else 1
        return {"loss": loss * above, "notices": {}}

    def work(most_new):
        benchmark = quality.Benchmark(types.SimpleNamespace(size="small", setting=None, batch=None),
                                      quality.Runs(workspace, most_new))
        with contextlib.suppress(quality.Enough):
            for part in (benchmark.changes, benchmark.alone, benchmark.seeds, benchmark.four):
                part()

    monkeypatch.setattr("quality_runs._train", train)
    monkeypatch.setattr(quality, "dictionary", str)
    work(12)
    assert len(made) == 12
    work(math.inf)
    assert len(set(map(repr, made))) == len(made)
    assert {(job.lr, job.batch, job.steps) for job, between in made if between} == {
        (0.016, 64, 1125)}
    assert {(job.sites, between["outer"]) for job, between in made
            if between and job.seed in quality.UNUSED_SEEDS} == {(2, "auto"), (4, "auto")}
    assert "unused seeds at 4 sites: +1.00%" in capsys.readouterr().out
