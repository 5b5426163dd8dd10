"""Local steps (sync.between.mode: local) of the built-in models: steps and epochs as in synchronous training, far fewer bytes, nearly the same loss, and the same weights
for every layout and whoever dies."""
import json
import time
from pathlib import Path

from harness import (TINY_CNN, complete, events, finish, one_site, paced, pruned, report, run, spec,
                     start, step_of, test, two_sites, viaduct, wait_for, workspace)

EVERY, STEPS = 8, 160
LOCAL = {"between": {"mode": "local", "every": EVERY}}
TRAIN = {"steps": STEPS, "batch": 128, "lanes": 4, "seed": 7,
         "optimizer": {"name": "adamw", "lr": 0.005, "schedule": "cosine", "final": 0.01, "warmup": 10, "clip": 5}}
KILLS = ["worker-lanes:kill:15", "worker-contribute:kill:25", "ps-apply:kill:20,ps-store:kill:12", "coordinator-commit:kill:30"]


def make(w, name, **top):
    folder = Path(w) / name
    folder.mkdir()
    return spec(folder, **{"train": TRAIN, "sync": LOCAL, "export": None, **top}), folder / "run"


def make_tiny(w, name, **top):
    """Where neither the loss nor the bytes are measured."""
    return make(w, name, model=TINY_CNN, **top)


def lines(directory):
    return [json.loads(line) for line in (directory / "metrics.jsonl").read_text().splitlines()]


def compare(w):
    job, plain_dir = make(w, "sync", sync=None)
    wrong = complete(plain_dir, run(job, plain_dir))
    plain = report(plain_dir)
    test("synchronous: complete", not wrong, wrong)
    job, directory = make(w, "local")
    result = run(job, directory)
    wrong, own, told = complete(directory, result), report(directory), lines(directory)
    test("local steps: complete, and no sample is missing or doubled", not wrong, wrong)
    steps = [0] + [m["step"] for m in told]
    lengths = [b - a for a, b in zip(steps, steps[1:])]
    test("rounds begin with one step and grow, to `every` at most", lengths[:16] == [1] * 16 and max(lengths) == EVERY and [m["round"] for m in told] == list(range(1, len(told) + 1)),
         lengths)
    test("report and checkpoint count steps", STEPS == own["steps"] == own["planned_steps"] == own["checkpoint"]["step"] == steps[-1], own)
    test("metrics say how long each site waited",
         {"wait_seconds/onprem", "wait_seconds/cloud"} <= set(told[5]["values"]), told[5])
    each = [{k: v for k, v in m["values"].items() if k.startswith("loss/")} for m in told]
    test("metrics have the loss of each site; their mean is the run's",
         all(set(v) == {"loss/onprem", "loss/cloud"} and abs(sum(v.values()) / 2 / m["loss"] - 1) < 0.05 for m, v in zip(told, each)), each[-1])
    rate = TRAIN["optimizer"]["lr"] * TRAIN["optimizer"]["final"]
    test("the learning rate follows the steps", abs(told[-1]["lr"] / rate - 1) < 1e-3 and told[9]["lr"] > 0.99 * TRAIN["optimizer"]["lr"], (told[-1]["lr"], told[9]["lr"]))
    share = own["wan"]["bytes_sent"] / plain["wan"]["bytes_sent"]
    each = share * STEPS / len(told)
    test("bytes: three times those of a step in each round, as the moments cross too", 2.5 < each < 3.5, (share, each))
    a, b = (r["final"]["eval_loss"] for r in (plain, own))
    test("the evaluation loss is within 10 % of synchronous training", b / a < 1.1, (a, b))


def undisturbed(w):
    job, directory = make_tiny(w, "undisturbed")
    wrong = complete(directory, run(job, directory))
    return wrong or report(directory)["weights_sha256"]


def layouts_and_deaths(w, wanted):
    for name, sites in (("two ranks a site", two_sites(2, 2)), ("two threads", two_sites(1, 1, 2)), ("one site, whose ranks hold the shards", one_site(2))):
        job, directory = make_tiny(w, name.replace(" ", "-"), sites=sites)
        wrong = complete(directory, run(job, directory), wanted)
        test(f"{name}: the same weights", not wrong, wrong)
    for point in KILLS:
        job, directory = make_tiny(w, point.replace(":", "-"))
        wrong = complete(directory, run(job, directory, failpoint=paced(point)), wanted)
        test(f"{point}: the same weights", not wrong and report(directory)["restarts"], wrong or "nothing was killed")


def stop_and_resume(w, wanted):
    job, directory = make_tiny(w, "stopped", train=dict(TRAIN, epochs=None), checkpoint={"every": "50 steps"})
    process = start(job, directory, failpoint="worker-reduce:slow:200")
    wait_for(lambda: step_of(directory) >= 70 and events(directory, "checkpoint"), story=directory)
    began = time.time()
    viaduct("stop", directory)
    process.communicate(timeout=60)
    kept = (report(directory).get("checkpoint") or {}).get("step", 0)
    test("a stop saves the newest round at once", 70 <= kept < STEPS and time.time() - began < 10, (kept, time.time() - began))
    saved = [e["step"] for e in events(directory, "checkpoint")]
    test("checkpoints are due by steps", saved and 50 <= saved[0] < 50 + EVERY, saved)
    listed = json.loads(viaduct("ckpt", "ls", directory, "--json").stdout)
    test("ckpt ls counts steps, too", max(c["step"] for c in listed) == kept, listed)
    wrong = complete(directory, run(job, directory, "--resume"), wanted)
    test("resumed: the same weights", not wrong, wrong)
    again = run(job, directory, "--resume", "sync.between.every=16")
    other = run(job, directory, "--resume", "sync=null")
    test("a resume as synchronous training is refused", other.returncode == 2 and "is {mode: sync} now" in other.stderr, other.stderr)
    test("a resume with another `every` is refused", again.returncode == 2 and "sync.between was {mode: local, every: 8, growth: 16} and is {mode: local, every: 16, growth: 16} now" in again.stderr, again.stderr)


def other_optimizers(w):
    sgd = dict(TRAIN, lanes=2, optimizer={"name": "sgd", "lr": 0.05, "momentum": 0.9})
    plain_mean = {"between": {**LOCAL["between"], "outer": {"lr": 1, "momentum": 0}}}
    losses = []
    for name, sync in (("sgd-sync", None), ("sgd-local", plain_mean)):
        job, directory = make(w, name, train=sgd, sync=sync)
        wrong = complete(directory, run(job, directory))
        losses.append(report(directory).get("final", {}).get("eval_loss", 0))
    test("SGD with momentum: within 20 % of synchronous training", not wrong and losses[1] / losses[0] < 1.2, wrong or losses)
    job, directory = make_tiny(w, "pruned", export={"prune": {"sparsity": 0.5, "epochs": 2}, "gate": {"max_total_drop": 1}, "to": ["onnx"]})
    wrong = pruned(directory, run(job, directory), None, None, 0.5)
    test("pruned: half of the weights are zero, and stay so", not wrong, wrong)


def long_rounds(w):
    """An epoch has 32 steps."""
    sync = {"between": {"mode": "local", "every": 70, "growth": 0, "span_epochs": True}}
    job, directory = make_tiny(w, "span", sync=sync, train=dict(TRAIN, steps=100))
    wrong = complete(directory, run(job, directory))
    ends = [(m["step"], m["epoch"]) for m in lines(directory)]
    test("span_epochs: rounds cross epochs, and the last one is short",
         not wrong and ends == [(70, 3), (100, 4)], wrong or ends)
    wrong = complete(directory, run(job, directory, "--resume", "train.steps=175"))
    ends = [m["step"] for m in lines(directory)]
    test("resumed with more steps: the next round follows the short one",
         not wrong and ends == [70, 100, 170, 175] and report(directory)["ledger"]["passes"] == 6,
         wrong or ends)


def bytes_of_a_step(w, name, steps, sync):
    """Between the sites, headers and copies included: what a longer run sends more than a short one."""
    sent = []
    for count in steps:
        job, directory = make(w, f"{name}-{count}", train=dict(TRAIN, steps=count, batch=16, lanes=2), sync=sync, checkpoint={"every": "1000 steps"},
                              model={"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [400, 300]})
        wrong = complete(directory, run(job, directory))
        if wrong:
            return 0, wrong
        sent.append((report(directory)["wan"]["bytes_sent"], report(directory)["steps"]))
    return (sent[1][0] - sent[0][0]) / (sent[1][1] - sent[0][1]), sent


def bytes_between_sites(w):
    plain, said = bytes_of_a_step(w, "plain", (10, 40), None)
    rounds, said_too = bytes_of_a_step(w, "rounds", (100, 500), {"between": {"mode": "local", "every": 50, "growth": 0, "codec": "int4"}})
    test("rounds of 50 steps with int4 send at least 200 times fewer bytes than synchronous training", rounds and plain / rounds >= 200, (plain / max(rounds, 1), said, said_too))


def main():
    with workspace() as w:
        compare(w)
        wanted = undisturbed(w)
        layouts_and_deaths(w, wanted)
        stop_and_resume(w, wanted)
        other_optimizers(w)
        long_rounds(w)
        bytes_between_sites(w)
    finish()


main()
