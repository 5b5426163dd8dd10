"""A worker that dies between local steps continues from its snapshot, with the same weights."""
import contextlib
import json
import os
import re
import signal
from pathlib import Path
from subprocess import CompletedProcess

from harness import (complete, events, finish, one_site, paused_pids, processes, report, run, start,
                     test, tiny_spec, viaduct, wait_for, workspace)

TRAIN = {"steps": 60, "batch": 32, "lanes": 2, "seed": 7,
         "optimizer": {"name": "adamw", "lr": 0.005, "schedule": "cosine"}}
SYNC = {"between": {"mode": "local", "every": 20, "growth": 0}}


def make(w, name, **top):
    folder = Path(w) / name
    folder.mkdir()
    keys = {"train": TRAIN, "sync": SYNC, "export": None, "checkpoint": {"ram_every": 3}, **top}
    return tiny_spec(folder, **keys), folder / "run"


def worker_logs(directory):
    return "".join(f.read_text() for f in sorted((directory / "log").glob("worker*.jsonl")))


def continued(directory):
    return [int(n) for n in re.findall(r"snapshot of step (\d+)", worker_logs(directory))]


def ended(process):
    out, err = process.communicate(timeout=120)
    return CompletedProcess([], process.returncode, out, err)


def stopped_worker(directory):
    return next(iter(paused_pids(directory, "worker")), None)


def kills(w, wanted):
    cases = [
        ("killed after step 31", "worker-step:kill:31", {}, [29]),
        ("killed while it saves step 9", "worker-snapshot:kill:3", {}, [6]),
        ("killed before it contributes", "worker-reduce:kill:2", {}, [40]),
        ("killed in its second lane, with the shards", "worker-step:kill:68",
         {"sites": one_site(1)}, [40, 26]),
        ("ram_every longer than a round", "worker-step:kill:31",
         {"checkpoint": {"ram_every": 21}}, []),
    ]
    for i, (name, point, keys, steps) in enumerate(cases):
        job, directory = make(w, f"kill-{i}", **keys)
        wrong = complete(directory, run(job, directory, failpoint=point), wanted)
        test(f"{name}: continues from {steps or 'no snapshot'}, the same weights",
             not wrong and report(directory)["restarts"] and continued(directory) == steps,
             wrong or continued(directory))


def after_short_round(w):
    """An epoch has 22 steps, so the second round has 2."""
    job, directory = make(w, "short", images=22 * 32, sites=one_site(1),
                          train=dict(TRAIN, lanes=1), checkpoint={"ram_every": 5})
    wrong = complete(directory, run(job, directory, failpoint="worker-step:kill:40"))
    test("killed with the shards after a short round: repeats at most ram_every steps",
         not wrong and continued(directory) == [37], wrong or continued(directory))


def by_time(w, wanted):
    job, directory = make(w, "default", checkpoint={"keep": 1})
    result = run(job, directory, failpoint="worker-step:slow:70,worker-reduce:kill:1")
    wrong = complete(directory, result, wanted)
    test("without ram_every, slow steps get snapshots", not wrong and continued(directory), wrong)


def after_stall(w, _wanted):
    """The first two snapshots allocate their slots, so the third is the first that is measured."""
    job, directory = make(w, "stall", checkpoint={"keep": 1}, sites=one_site(1),
                          train=dict(TRAIN, lanes=1, steps=4))
    result = run(job, directory,
                 failpoint="worker-step:slow:1050,worker-snapshot:slow:100,worker-reduce:kill:1")
    wrong = complete(directory, result)
    test("one slow snapshot does not delay the next", not wrong and continued(directory) == [4],
         wrong or continued(directory))


def snapshot_files(directory):
    run_id = (directory / "state/job").read_text().strip()
    return list(Path("/dev/shm").glob(f"viaduct-{run_id}-*+lane-*"))


def earlier_start(w, wanted):
    """A resume empties the shared memory of its own host only. Other nodes keep their files."""
    job, directory = make(w, "earlier", sites=one_site(1))
    process = start(job, directory, "train.steps=20", failpoint="worker-step:stop:11")
    wait_for(lambda: stopped_worker(directory))
    left = {path: path.read_bytes() for path in snapshot_files(directory)}
    everyone = {process.pid, *(pid for pid, _ in processes(directory))}
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in everyone:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    ended(process)
    wait_for(lambda: not processes(directory), story=directory)
    process = start(job, directory, "--resume", "train.steps=60", failpoint="worker-gather:stop:1")
    pid = wait_for(lambda: stopped_worker(directory))
    for path, data in left.items():
        path.write_bytes(data)
    os.kill(pid, signal.SIGCONT)
    wrong = complete(directory, ended(process), wanted)
    test("a resume with another schedule ignores the snapshots of the start before",
         left and not wrong, wrong)


def damaged(w, wanted):
    job, directory = make(w, "damaged")
    process = start(job, directory, failpoint="worker-step:stop:31")
    pid = wait_for(lambda: stopped_worker(directory))
    for path in snapshot_files(directory):
        with open(path, "r+b") as f:
            f.seek(1000)
            f.write(b"damage")
    os.kill(pid, signal.SIGKILL)
    wrong = complete(directory, ended(process), wanted)
    test("a damaged snapshot is named and not used",
         not wrong and "is damaged" in worker_logs(directory) and not continued(directory), wrong)
    test("no snapshot outlives the run", not snapshot_files(directory))


def status(directory):
    return json.loads(viaduct("status", directory, "--json").stdout or "{}")


def many_deaths(w):
    job, directory = make(w, "many", checkpoint={"ram_every": 1},
                          sync={"between": {**SYNC["between"], "every": 60}})
    process = start(job, directory, failpoint="worker-step:slow:100")
    for step in (4, 9, 14, 19, 24):
        wait_for(lambda: (status(directory).get("sites") or [{}])[-1].get("local_step", 0) >= step,
                 every=0.1, story=directory)
        for pid, words in processes(directory, "worker"):
            if "cloud" in words:
                os.kill(pid, signal.SIGKILL)
    wrong = complete(directory, ended(process))
    test("five deaths in one round do not fail a job that makes progress",
         not wrong and len(continued(directory)) >= 4, wrong or continued(directory))


def seen_and_stopped(w, wanted):
    job, directory = make(w, "seen")
    process = start(job, directory, failpoint="worker-step:stop:31,worker-snapshot:slow:100")
    pid = wait_for(lambda: stopped_worker(directory))

    def sites():
        return sorted((s["activity"], s["local_step"], s["name"])
                      for s in status(directory)["sites"])

    wait_for(lambda: sites()[1][0] == "waiting", 5)
    slow, quick = sites()
    test("status: one site computes, the other waits",
         slow[0] == "computing" and slow[1] <= 11 and quick[:2] == ("waiting", 20), (slow, quick))
    line, top = viaduct("status", directory).stdout, viaduct("top", directory, "--once").stdout
    test("the live line names the slow site",
         f"local {slow[1]}/20, waiting for {slow[2]}" in line, line)
    test("top shows both", f"{slow[1]}/20 computing" in top and "20/20 waiting" in top, top)
    process.send_signal(signal.SIGINT)
    wait_for(lambda: events(directory, "round discarded"), story=directory)
    os.kill(pid, signal.SIGCONT)
    said = ended(process).stderr
    test("after a stop, report and summary say which steps a resume repeats",
         report(directory).get("discarded_steps") == 20 and "a resume repeats" in said, said)
    wrong = complete(directory, run(job, directory, "--resume"), wanted)
    test("resumed: the same weights", not wrong, wrong)


def main():
    with workspace() as w:
        job, directory = make(w, "plain")
        wrong = complete(directory, run(job, directory))
        test("undisturbed: complete", not wrong and not continued(directory), wrong)
        for check in (kills, by_time, after_stall, earlier_start, damaged, seen_and_stopped):
            check(w, report(directory)["weights_sha256"])
        after_short_round(w)
        many_deaths(w)
    finish()


main()
