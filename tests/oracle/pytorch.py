"""PyTorch scripts in real runs: losses against the same script alone, one set of weights for all layouts and after any death. DEVICE: cpu or cuda. Prints TAP."""
if __name__ != "__main__":      # torchvision looks for a package of this name beside the script
    raise ModuleNotFoundError("No module named 'pytorch'", name="pytorch")

import importlib.util
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))        # has a packaging.py

from forking import forking_path                # noqa: E402
from harness import FULL, ROOT, complete, environment, events, finish, logs, processes, report, run, script_ranks, skip, start, step_of, test, wait_for, workspace    # noqa: E402

PYTHON = Path(sys.executable).parent
SCRIPT = ROOT / "tests/oracle/pytorch_train.py"
ENV = {"PATH": f"{PYTHON}:{os.environ['PATH']}", "BATCH": "8"}
FORKED = dict(ENV)      # unless the script's own end is the subject: main() changes its PATH
LIMIT = 300
GPT2 = "transformers.trainer", "transformers.models.gpt2.modeling_gpt2"
TWO = [{"name": "a", "via": "local", "ranks": 2, "ps_shards": 1}, {"name": "b", "via": "local", "ranks": 2, "ps_shards": 1}]


def one(ranks):
    return [{"name": "a", "via": "local", "ranks": ranks}]


def job(folder, sites, lanes=4, **train):
    path = Path(folder) / f"job-{len(list(Path(folder).glob('job-*')))}.yaml"
    path.write_text(json.dumps({"viaduct": "v1", "name": "script", "worker": {"program": str(SCRIPT)}, "sites": sites, "checkpoint": {"every": 8}, "export": None,
                                "train": {"steps": 20, "batch": 32, "lanes": lanes, "seed": 1, **train}}))
    return path


def alone(folder, kind):
    """Losses of the same script, started by hand with the global batch."""
    out = Path(folder) / f"alone-{kind}"
    env = environment(**FORKED, KIND=kind, LOSSES=str(out), PYTHONPATH=str(ROOT / "python"))
    r = subprocess.run(["python3", str(SCRIPT)], env=dict(env, BATCH="32"), capture_output=True, text=True, timeout=LIMIT)
    return json.loads(out.read_text())["losses"] if out.exists() else r.stderr


def losses(directory):
    try:
        return [json.loads(line)["loss"] for line in (directory / "metrics.jsonl").read_text().splitlines()]
    except OSError:
        return []


def near(a, b, digits=4):
    return len(a) == len(b) == 20 and all(abs(x - y) <= 0.5 * 10 ** (1 - digits) * abs(x) for x, y in zip(a, b))


def hashes(directory):
    r = report(directory)
    return r.get("weights_sha256"), r.get("state_sha256")


def trains(w, kind, sites, lanes=4, size=8):
    directory = w / f"{kind}-{len(sites)}-{sites[0]['ranks']}"
    wrong = complete(directory, run(job(w, sites, lanes), directory, timeout=LIMIT, KIND=kind, **dict(FORKED, BATCH=str(size))))
    return directory, wrong


def deaths(w, wanted):
    """A rank, a shard and the coordinator, one after the other, in one run."""
    directory = w / "killed"
    p = start(job(w, TWO), directory, KIND="gpt", SLOW="0.3", **FORKED)
    for role, step in (("rank", 3), ("ps", 8), ("coordinator", 13)):
        wait_for(lambda: step_of(directory) >= step, LIMIT, running=[p], story=directory)
        found = script_ranks(directory, SCRIPT) if role == "rank" else [pid for pid, _ in processes(directory, role)]
        if found:
            os.kill(found[-1], signal.SIGKILL)
    out, err = p.communicate(timeout=LIMIT)
    wrong = complete(directory, subprocess.CompletedProcess([], p.returncode, out, err))
    who = {e.get("who", "").split(" ")[0] for e in report(directory).get("restarts") or []}
    test("kill -9 of a rank, a shard and the coordinator: the same weights", not wrong and hashes(directory) == wanted and len(who) >= 3,
         f"{who} {hashes(directory)} {wanted}\n{wrong}")


def stopped(w, wanted):
    directory = w / "stopped"
    spec = job(w, TWO)
    p = start(spec, directory, KIND="gpt", SLOW="0.1", **ENV)
    wait_for(lambda: step_of(directory) >= 6, LIMIT, running=[p], story=directory)
    os.killpg(p.pid, signal.SIGINT)         # as Ctrl-C does: to all of them
    _, err = p.communicate(timeout=LIMIT)
    quiet = "Traceback" not in err and "Traceback" not in logs(directory)
    r = run(job(w, one(1)), directory, "--resume", timeout=LIMIT, KIND="gpt", **FORKED)
    wrong = complete(directory, r)
    test("Ctrl-C, and a resume on one site instead of two: the same weights, no traceback", not wrong and quiet and hashes(directory) == wanted, f"{err}\n{wrong}")


def local_steps(w):
    """Rounds of up to 4 local steps: lanes do not care who computes them. With a codec they must stay at their sites."""
    env = dict(FORKED, KIND="gpt", EVERY="4")
    first = w / "local"
    wrong = complete(first, run(job(w, one(1), batch=32, steps=40), first, timeout=LIMIT, **env))
    wanted, seen = hashes(first), losses(first)
    test("local steps: the loss goes down", not wrong and 20 < len(seen) < 40 and seen[-1] < 0.7 * seen[0], f"{wrong}\n{seen}")
    killed = w / "local-killed"
    p = start(job(w, TWO, batch=32, steps=40), killed, SLOW="0.1", **env)
    for role, step in (("rank", 3), ("ps", 6)):
        wait_for(lambda: step_of(killed) >= step, LIMIT, running=[p], story=killed)
        os.kill((script_ranks(killed, SCRIPT) if role == "rank" else [pid for pid, _ in processes(killed, role)])[-1], signal.SIGKILL)
    out, err = p.communicate(timeout=LIMIT)
    wrong = complete(killed, subprocess.CompletedProcess([], p.returncode, out, err))
    test("... over two sites, where a rank and a shard are killed: the same weights", not wrong and hashes(killed) == wanted, f"{hashes(killed)} {wanted}\n{wrong}")


def bug(w):
    directory = w / "bug"
    python = w / "python3"      # the rank with the bug is a real interpreter, the others are forks
    python.write_text(f"""#!/bin/sh
[ "$VIADUCT_SITE/$VIADUCT_RANK" != b/1 ] || exec {shlex.quote(sys.executable)} "$@"
export WRONG= PATH="${{PATH#*:}}"
exec python3 "$@"
""")
    python.chmod(0o755)
    env = ENV if FULL else dict(FORKED, PATH=f"{w}:{FORKED['PATH']}")
    began = time.time()
    r = run(job(w, TWO), directory, timeout=LIMIT, KIND="gpt", WRONG="5", **env)
    said = report(directory).get("error") or ""
    restarted = [e for e in events(directory) if e["event"] == "restarted"]
    test(f"a bug in the loop ends the job at once, with its text, place, rank and site: {said[:120]}", r.returncode == 3 and "Error" in said
         and "pytorch_train.py:" in said and re.match(r"worker [ab]/[01]: ", said) and not restarted, f"{time.time() - began:.0f} s, {r.returncode} {said}\n{r.stderr}")


def main():
    with forking_path() as path, workspace() as name:
        w, FORKED["PATH"] = Path(name), path
        first, wrong = trains(w, "gpt", one(1))
        expected = alone(w, "gpt")
        test("a GPT in a run: 20 losses as the same script alone with the global batch, to 4 digits", not wrong and near(expected, losses(first)),
             f"{wrong}\n{expected}\n{losses(first)}")
        wanted = hashes(first)
        for sites, text in ((one(2), "two ranks"), (TWO, "two sites of two ranks")):
            directory, wrong = trains(w, "gpt", sites)
            test(f"{text}: the same weights and buffers", not wrong and all(wanted) and hashes(directory) == wanted, f"{wanted} {hashes(directory)}\n{wrong}")
        deaths(w, wanted)
        stopped(w, wanted)
        for kind, sites, lanes, text in (("resnet", one(1), 1, "a net with batch norm, in one lane"), ("hf", TWO, 4, "a Hugging Face GPT-2")):
            if kind == "hf" and not importlib.util.find_spec("transformers"):
                skip(f"{text}: 20 losses as alone", "transformers is not installed")
                continue
            with forking_path(*GPT2 * (kind == "hf")) as own, mock.patch.dict(FORKED, PATH=own):
                directory, wrong = trains(w, kind, sites, lanes, 32 // lanes)       # batch norm sees what the model sees at once
                expected = alone(w, kind)
            test(f"{text}: 20 losses as alone", not wrong and near(expected, losses(directory)), f"{wrong}\n{expected}\n{losses(directory)}")
        local_steps(w)
        bug(w)
    finish()


main()
