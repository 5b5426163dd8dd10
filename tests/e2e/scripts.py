"""A training script of the user as every rank (`worker` in the spec): how it is started, what becomes of the code behind its loop, how a mistake in it is told, and what it prints.
The scripts need no PyTorch: they run tests/e2e/own_trainer.c, which inherits their place in the run."""
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import (PROGRAM, ROOT, complete, driver, environment, events, finish, free_ports, logs, one_site, processes, report, run, skip, start, step_of, test, two_sites, viaduct,
                     wait_for, workspace)

SHORT = {"steps": 40, "batch": 64, "lanes": 4, "optimizer": {"name": "sgd", "lr": 0.1}}
SLOW = "worker-reduce:slow:20"   # of a run without an end
SCRIPT = """#!/usr/bin/env python3
import os, subprocess, sys, time, helper
{before}
print("place", os.environ["VIADUCT_SITE"], os.environ["VIADUCT_RANK"], "of", os.environ["VIADUCT_RANKS"], "args", sys.argv[1:], "color", os.environ.get("COLOR"), "in", os.getcwd(), flush=True)
subprocess.run([helper.TRAINER], check=True)
{after}
"""


def folder(w, name, before="", after="", worker=None, **top):
    """A spec beside its script, which imports a module that lies there, too."""
    d = Path(w) / name
    d.mkdir()
    (d / "helper.py").write_text(f"TRAINER = {str(driver('own_trainer'))!r}\n")
    (d / "train").write_text(SCRIPT.format(before=before, after=after))
    (d / "train").chmod(0o755)
    keys = {"viaduct": "v1", "name": "script", "worker": dict({"program": "train"}, **(worker or {})), "train": SHORT, "sites": one_site(1), "export": None, **top}
    (d / "job.yaml").write_text(json.dumps(keys))
    return d / "job.yaml", d / "run"


def ends(process, seconds=60):
    """Exit code, stderr and seconds until the end."""
    begin = time.time()
    _, err = process.communicate(timeout=seconds)
    return process.returncode, err, time.time() - begin


def started_as_asked(w):
    """Arguments, environment, folder; the same weights as the program alone, over one site and two."""
    hashes = []
    for name, sites in (("one", one_site(2)), ("two", two_sites(1, 1))):
        job, run_dir = folder(w, f"asked-{name}", sites=sites, worker={"args": ["--depth", 4, "a b"], "env": {"COLOR": "blue"}})
        result = run(job, run_dir)
        said = (run_dir / "log" / f"worker-onprem-0.out").read_text()
        test(f"a script trains as the ranks of {name} site(s)", not complete(run_dir, result), complete(run_dir, result))
        test("... with its arguments, its environment and the folder of the command", f"args ['--depth', '4', 'a b'] color blue in {ROOT}" in said, said)
        hashes.append(report(run_dir).get("weights_sha256"))
    test("... with the same weights over one site and two", hashes[0] and hashes[0] == hashes[1], hashes)
    again = viaduct("run", run_dir / "spec.yaml", "--resume", "--dir", run_dir, "train.steps=60", "worker.args=[--depth, 5]")
    test("a resume from RUN/spec.yaml finds the script, which may get other arguments", again.returncode == 0 and report(run_dir).get("steps") == 60
         and "worker.args[1] was 4 and is 5 now" in again.stderr and "--depth', '5'" in (run_dir / "log" / "worker-onprem-0.out").read_text(), again.stderr[-1500:])


def code_behind_the_loop(w):
    """It runs to its end, longer than other processes get, also after a stop."""
    after = "time.sleep(8)\nopen('{}', 'w').write('saved')"
    saved = Path(w) / "saved"
    job, run_dir = folder(w, "behind", after=after.format(saved))
    result = run(job, run_dir)
    test("code behind the loop runs to its end", result.returncode == 0 and saved.exists() and not processes(run_dir), f"{result.stderr[-900:]}\n{logs(run_dir)}")
    saved = Path(w) / "saved-export"
    job, run_dir = folder(w, "behind-export", after=after.format(saved), export={"to": ["safetensors"]})
    result = run(job, run_dir, failpoint="export-start:exit")
    test("... also when the export fails", result.returncode == 3 and saved.exists() and report(run_dir).get("status") == "failed", f"{result.stderr[-900:]}\n{logs(run_dir)}")
    saved = Path(w) / "saved-stop"
    job, run_dir = folder(w, "behind-stop", after=after.format(saved), sites=two_sites(1, 1), train=dict(SHORT, steps=1000000))
    p = start(job, run_dir, failpoint=SLOW)
    wait_for(lambda: step_of(run_dir) >= 20, story=run_dir)
    p.send_signal(signal.SIGINT)
    code, err, _took = ends(p)
    test("... after Ctrl-C, too", code == 130 and saved.exists() and report(run_dir).get("status") == "stopped", f"{code} {err[-900:]}\n{logs(run_dir)}")


def failure_behind_the_loop(w):
    """One script fails there: the run is complete, the others go on, and the exit code says it."""
    for name, sites, who in (("one", one_site(2), "onprem/1"), ("two", two_sites(1, 1), "cloud/0")):
        saved = Path(w) / f"others-{name}"
        job, run_dir = folder(w, f"fails-{name}", sites=sites, after=f"""
if os.environ['VIADUCT_SITE'] + '/' + os.environ['VIADUCT_RANK'] == '{who}': raise SystemExit('cannot save the model')
time.sleep(3)
open('{saved}', 'w').write('saved')""")
        result = run(job, run_dir)
        test(f"a script that fails behind its loop, {name} site(s): exit 3, with what it said", result.returncode == 3
             and f"worker {who} ended with code 1, after its training loop" in result.stderr and "cannot save the model" in result.stderr, result.stderr[-1200:])
        test("... and the run is complete, and the other script had its time", report(run_dir).get("status") == "completed" and not report(run_dir)["restarts"] and saved.exists(),
             f"{report(run_dir)}\n{logs(run_dir)}")
        test("... and the report names the failure", f"worker {who} ended with code 1" in (report(run_dir).get("error") or ""), report(run_dir))


def grace(w):
    job, run_dir = folder(w, "grace", after="time.sleep(100)", worker={"grace": "2s"})
    code, err, took = ends(start(job, run_dir))
    test("a script that runs on for longer than worker.grace is ended, and named", code == 3 and "worker onprem/0 was stopped, because it still ran when worker.grace was over" in err and took < 30
         and not processes(run_dir), f"{code} after {took:.0f} s: {err[-900:]}")


def mistakes(w):
    """Told within seconds, once, with the traceback."""
    for name, before, text in (("import", "import no_such_module", "ModuleNotFoundError: No module named 'no_such_module'"),
                               ("system", "print('before'); os.kill(0, 99)", "OSError: [Errno 22] Invalid argument")):
        job, run_dir = folder(w, f"mistake-{name}", before=before, sites=two_sites(2, 1))
        code, err, took = ends(start(job, run_dir))
        starts = sum(e["event"] == "dead" for e in events(run_dir))
        test(f"a script with a mistake ({name}) ends the run at once", code == 3 and took < 15 and starts <= 1, f"{code} after {took:.1f} s, {starts} deaths\n{err[-1500:]}")
        test("... with its traceback, once, and its rank", err.count("Traceback (most recent call last)") == 1 and "train\", line 3" in err and text in err
             and ("worker onprem/" in err or "worker cloud/" in err), err[-1500:])
        test("... and the report says why", text in (report(run_dir).get("error") or "") and "cannot begin" in report(run_dir)["error"], report(run_dir).get("error"))


def slow_start(w):
    """Libraries that take long to import are no death, and the lanes wait for them."""
    job, run_dir = folder(w, "slow", before="time.sleep(6 if os.environ['VIADUCT_SITE'] == 'cloud' else 0)", sites=two_sites(1, 1))
    result = run(job, run_dir, VIADUCT_RELAUNCH_MS="1000")
    seen = [e["event"] for e in events(run_dir)]
    test("a slow start is waited for", not complete(run_dir, result) and "lanes moved" not in seen and "dead" not in seen, f"{seen} {complete(run_dir, result)}")


def long_error(w):
    job, _ = folder(w, "long-error", before="raise ValueError('sentence ' * 1000)")
    plan = viaduct("plan", job, "parallel=script", "train=null", "sites=[{name: a}]")
    test("plan shows the start of a long error, and cuts it between words",
         "ValueError: sentence" in plan.stdout and " sentence ...\n" in plan.stdout, plan)


def printed(w):
    """`viaduct logs` has what scripts print, at its time, also of a rank that was killed."""
    job, run_dir = folder(w, "printed", before="print('one\\rtwo\\rthree'); print('error\\x1b[31m', file=sys.stderr)", train=dict(SHORT, steps=1000000), sites=two_sites(1, 1))
    p = start(job, run_dir, failpoint=SLOW)
    wait_for(lambda: step_of(run_dir) >= 5, story=run_dir)
    pid = int(viaduct("logs", run_dir, "--who", "agent", "onprem").stdout.split("launched worker onprem/0 (pid ")[1].split(",")[0])
    (job.parent / "train").touch()
    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: any(e["event"] == "dead" for e in events(run_dir)), story=run_dir)
    follow = subprocess.Popen([PROGRAM, "logs", str(run_dir), "-f", "--who", "worker"], stdout=subprocess.PIPE, text=True, cwd=ROOT, env=environment())
    wait_for(lambda: (run_dir / "log" / "worker-onprem-0.out").read_text().count("place onprem") == 2)
    time.sleep(0.5)
    p.send_signal(signal.SIGINT)
    code, err, _took = ends(p)
    followed, _ = follow.communicate(timeout=30)
    lines = [json.loads(line) for line in viaduct("logs", run_dir, "--json", "--who", "worker", "onprem/0").stdout.splitlines()]
    own = [e for e in lines if e["message"].startswith("place onprem 0 of 1")]
    test("logs has what a rank printed, before and after it was killed, with times", len(own) == 2 and own[0]["@timestamp"] < own[1]["@timestamp"] and own[0]["service.name"] == "worker onprem/0",
         f"{code} {err[-500:]} {lines[:5]}")
    test("... in the order of all lines", [e["@timestamp"] for e in lines] == sorted(e["@timestamp"] for e in lines), lines)
    messages = [e["message"] for e in lines]
    test("... of a progress bar the last state, and no control characters", "three" in messages and "error?[31m" in messages, messages[:9])
    test("... and a script that was changed meanwhile is told of", "train has changed since the run began" in viaduct("logs", run_dir, "--level", "warn").stdout)
    test("logs -f shows it while the run goes on", followed.count("place onprem 0 of 1") == 2 and "place cloud 0 of 1" in followed, followed[:2000])


def refused(w):
    job, _run_dir = folder(w, "refused")
    both = viaduct("validate", job, "model={family: mlp, classes: 10, input: [1, 28, 28]}")
    test("worker and model together are refused", both.returncode == 2 and "defines its own model" in both.stderr, both.stderr)
    option = run(job, Path(w) / "option", "--worker", str(driver("own_trainer")))
    test("worker and --worker, too", option.returncode == 2 and "leave --worker out" in option.stderr, option.stderr)
    bench = viaduct("bench", "train", job)
    test("bench says that only a run can train a script", bench.returncode == 2 and "use `viaduct run`" in bench.stderr, bench.stderr)


def planned(w):
    job, run_dir = folder(w, "planned", worker={"program": str(driver("own_trainer"))})
    plan, result = viaduct("plan", job), run(job, run_dir)
    test("plan does not start a C program, and says why", plan.returncode == 0 and not plan.stderr
         and "measures only Python scripts" in plan.stdout, plan)
    test("... and run does not recommend plan for it",
         result.returncode == 0 and "viaduct plan" not in result.stderr, result)
    plan = viaduct("plan", job, "sites=[{name: a, gpus: 1}]", "--gpu-memory", 80)
    test("... and --gpu-memory fails, because it checks nothing", plan.returncode == 1
         and "nothing was checked" in plan.stderr and "only Python" in plan.stderr, plan)
    wrapper = job.with_name("wrapper")
    wrapper.write_text("#!/bin/sh\nexec python3 -c pass\n")
    wrapper.chmod(0o755)
    plans = [viaduct("plan", job, f"worker={{program: {words}}}", "parallel=script", "train=null", "sites=[{name: a}]")
             for words in (wrapper, "/usr/bin/env, args: [python3, -c, pass]")]
    test("... but plan starts programs that start Python",
         all("for a few steps to measure it" in p.stderr for p in plans), plans)


def joined(w):
    """A machine that joins gets the script and the modules beside it."""
    port = free_ports(1)[0]
    job, run_dir = folder(w, "joined", train=dict(SHORT, steps=1000000), coordinator={"listen": f"127.0.0.1:{port}", "address": f"127.0.0.1:{port}"},
                          sites=[{"name": "home", "via": "local"}, {"name": "edge", "via": "join"}])
    p = start(job, run_dir, failpoint=SLOW)
    wait_for(lambda: step_of(run_dir) >= 5, story=run_dir)
    edge = Path(w) / "edge"
    j = subprocess.Popen([PROGRAM, "join", "--token", str(run_dir / "state/tokens/edge.token"), "--dir", str(edge)], cwd=w, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                         env=environment(), start_new_session=True)
    came = wait_for(lambda: (edge / "log/worker-edge-0.out").exists() and "place edge 0" in (edge / "log/worker-edge-0.out").read_text(), 30, story=edge)
    works = wait_for(lambda: json.loads(viaduct("status", run_dir, "--json").stdout or "{}").get("sites", [{}, {}])[1].get("up") == 1, 30, 0.2, story=edge)
    test("a machine that joins runs the script that it got", came and works and (edge / "script/helper.py").exists(), logs(edge))
    p.send_signal(signal.SIGINT)
    code, err, _took = ends(p)
    j.send_signal(signal.SIGINT)
    out, edge_err = j.communicate(timeout=60)
    test("... and leaves with the run", code == 130 and report(run_dir).get("status") == "stopped", f"{code} {err[-700:]} {edge_err[-700:]}")


def mpi(w):
    if not shutil.which("mpirun") or not any(ROOT.glob("build/*/plugins/viaduct-mpi.so")):
        skip("scripts under mpirun", "no mpirun, or no MPI plugin was built")
        return
    job, run_dir = folder(w, "mpi", sites=[{"name": "onprem", "via": "mpirun", "ranks": 2, "ps_shards": 0}])
    result = run(job, run_dir)
    test("a site that is `via: mpirun` runs a script", not complete(run_dir, result), complete(run_dir, result))
    job, run_dir = folder(w, "mpi-world")
    env = environment(OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1", OMPI_MCA_rmaps_base_oversubscribe="1")
    world = subprocess.run(["mpirun", "-n", "2", PROGRAM, "run", str(job), "--dir", str(run_dir)], cwd=ROOT, env=env, capture_output=True, text=True, timeout=60)
    test("`mpirun viaduct run` does, too", not complete(run_dir, world), complete(run_dir, world))


SCENARIOS = [started_as_asked, code_behind_the_loop, failure_behind_the_loop, grace, mistakes, slow_start, long_error, printed, refused, planned, joined, mpi]

if __name__ == "__main__":
    chosen = [s for s in SCENARIOS if not sys.argv[1:] or s.__name__ in sys.argv[1:]]
    driver("own_trainer")
    with workspace() as w, ThreadPoolExecutor(2) as pool:   # they mostly wait
        for done in [pool.submit(s, w) for s in chosen]:
            done.result()
    finish()
