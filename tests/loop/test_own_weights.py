"""A script is told where it uses weights, seeds or batches that only its site or start has."""
import harness
import pytest
import torch
from hub_runs import Hub
from loop import own_runs

from viaduct.common.local_steps.constraints import Constraints

SCRIPT = own_runs.HERE / "own_weights_job.py"
SYNC = {"between": {"mode": "local", "every": 2, "growth": 0}}


def notices(report):
    return {each["kind"]: each["text"] for each in report.get("notices") or []}


def test_what_a_merge_misses_is_named(workspace, forked):
    script = workspace / "wrong.py"
    script.write_text(SCRIPT.read_text().replace("viaduct.rank()", "int(os.environ['RANK'])")
                      .replace("import sys", "import os, sys"))
    spec = own_runs.write_spec(workspace, script, "wrong", 2, sync=SYNC, accept=["seeds_repeat"])
    told = notices(own_runs.completed(spec))
    assert "'ema' resembles" in told["copy_not_named"]
    assert "from line 45 on" in told["round_left_open"]
    assert "wrong.py:30" in told["seeds_repeat"]
    assert "keeps 'weight' within" in told["changed_outside_optimizer"]


def test_a_right_script_hears_only_of_first_weights_that_a_resume_lacks(workspace, forked):
    spec = own_runs.write_spec(workspace, SCRIPT, "right", 2, sync=SYNC)
    assert notices(own_runs.completed(spec)) == {}
    report = own_runs.completed(spec, "--resume", "worker.args=[right, '3']")
    assert "'anchor' is a copy of trained weights" in str([e["text"] for e in report["notices"]])


def test_a_step_with_such_a_copy_stops_the_resume(workspace, forked):
    script = workspace / "anchored.py"
    script.write_text(SCRIPT.read_text().replace("(model(x) - y)", "(model(x) - y + anchor(x))"))
    spec = own_runs.write_spec(workspace, script, "right", 1, sync=SYNC)
    assert notices(own_runs.completed(spec)) == {}
    assert "accept: [state_not_restored]" in own_runs.failed(spec, "--resume",
                                                             "worker.args=[right, '9']")


@pytest.mark.parametrize(("project", "is_told"), [
    (lambda w: w.clamp_(-1, 1), True), (lambda w: w.clamp_(min=0), True),
    (lambda w: w.renorm_(2, 1, 1.0), True), (lambda w: w.div_(w.norm()), True),
    (lambda w: w.mul_(w.abs() > w.abs().median()), True), (lambda w: w, False)])
def test_constraints_inside_a_step(project, is_told):
    torch.manual_seed(0)
    weight, watch, texts = torch.randn(8, 16), Constraints(), []
    watch.stepped(object(), ["w"])
    for _ in range(100):
        project(weight.add_(torch.randn(8, 16), alpha=0.1))
        watch.before_merge({"w": weight})
        weight.add_(torch.randn(8, 16), alpha=0.1)
        watch.after_merge()
        texts.append(watch.verdict())
    assert any(texts) is is_told


@pytest.mark.parametrize("wrapper", ["ahead", "plain"])
def test_a_restart_names_a_wrapper_of_varying_batches(workspace, forked, wrapper):
    script = workspace / "varies.py"
    script.write_text(f"""import torch
import os, viaduct
def plain(loader):
    yield from loader
def ahead(loader):
    held = []
    for batch in loader:
        yield from held
        held = [batch]
    yield from held
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
batches = {wrapper}(run.loader(torch.ones(99, 1), 2))
for step in run.steps(9):
    model(torch.cat([next(batches) for _ in range(1 + step % 3)])).sum().backward()
    run.average()
    model.zero_grad()
    if step == 5 and not run.resumed:
        os.kill(os.getpid(), 9)
run.leave()
""")
    told = notices(own_runs.completed(own_runs.write_spec(workspace, script, ranks=[1])))
    assert ("through ahead()" in told["batches_held"]) if wrapper == "ahead" else not told


def test_the_total_of_steps_follows_a_site_that_leaves(workspace, forked):
    script = workspace / "code/leaves.py"
    script.parent.mkdir()
    script.write_text(f"""import torch
import time, viaduct
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
loader = run.loader(torch.arange(40.0).view(40, 1), 2)
for epoch in run.epochs(3):
    for x in loader:
        while (run.site, run.step) in (("b", 4), ("a", 30)):
            open(f"{workspace}/{{run.step}}", "w").close()
            time.sleep(0.1)
        model(x).sum().backward()
        run.average()
        model.zero_grad()
""")
    job = Hub(workspace, names="ab", worker={"program": str(script)}, export=None)
    run, _ = job.run(), list(map(job.join, "ab"))
    job.wait_for((workspace / "4").exists)
    harness.viaduct("drain", job.dir, "--site", "b")
    job.wait_for((workspace / "30").exists)
    harness.viaduct("stop", job.dir)
    run.wait(own_runs.TIMEOUT_S)
    assert " of 56" in harness.viaduct("status", job.dir).stdout
    assert "last losses and samples of b" in job.notices("global_batch_changed")[0]
