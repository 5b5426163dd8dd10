"""An optimizer of the trainer's own (tests/e2e/tuned_trainer.c): the weights are those of a loop in one process, the same for every layout and after kills."""
import json
import os
import signal
import struct
import subprocess
from pathlib import Path

from harness import (complete, driver, finish, one_site, report, run, start, step_of, test,
                     tiny_spec, two_sites, wait_for, workspace)

STEPS, BATCH, SEED = 40, 60, 7


def job_in(folder, sites):
    folder.mkdir()
    return tiny_spec(folder, sites=sites, train={"steps": STEPS, "batch": BATCH, "lanes": 8, "seed": SEED}, checkpoint={"every": "10 steps"}, export={"to": ["safetensors"]})


def tensors(directory):
    """name: values of the exported float32 tensors."""
    image = (Path(directory) / "export/float/model.safetensors").read_bytes()
    size = struct.unpack("<Q", image[:8])[0]
    head = json.loads(image[8:8 + size])
    head.pop("__metadata__", None)
    body = image[8 + size:]
    return {name: struct.unpack(f"<{(t['data_offsets'][1] - t['data_offsets'][0]) // 4}f", body[t["data_offsets"][0]:t["data_offsets"][1]]) for name, t in head.items()}


def alone(trainer, kind):
    out = subprocess.run([trainer, "alone", str(STEPS), str(BATCH), str(SEED)], capture_output=True, text=True, check=True, env={"TUNED": kind}, timeout=60)
    return [float(line) for line in out.stdout.split()]


def mathematics(w, trainer, kind):
    """One site, against the same formulas in double precision."""
    folder = Path(w) / kind
    job = job_in(folder, one_site(2))
    result = run(job, folder / "run", "--worker", trainer, TUNED=kind)
    wrong = complete(folder / "run", result)
    got, want = {} if wrong else tensors(folder / "run"), alone(trainer, kind)
    values = [*got.get("weight", ()), *got.get("bias", ())]
    worst = max((abs(a - b) for a, b in zip(values, want)), default=9)
    test(f"{kind}: groups, schedule, clipping, weights and skipped steps as one process has them", not wrong and len(values) == len(want) and worst < 2e-5,
         f"{wrong} largest difference {worst}")
    test(f"{kind}: a frozen tensor keeps its value", got.get("frozen") == (0.75,), got.get("frozen"))
    return report(folder / "run").get("weights_sha256")


def disturbed(w, trainer, wanted):
    """Two sites, nobody dies, then each kind of process; steps 1 to 3 are skipped, and one later on."""
    folder = Path(w) / "two"
    job = job_in(folder, two_sites(2, 1))
    for point in [None, "worker-contribute:kill:12", "ps-apply:kill:4", "ps-apply:kill:25", "coordinator-commit:kill:3", "ps-copy:kill:1,ps-apply:kill:9"]:
        directory = folder / (point or "undisturbed").replace(":", "-")
        result = run(job, directory, "--worker", trainer, failpoint=point, TUNED="adamw")
        test(f"two sites, {point or 'nobody dies'}: the same weights", not (wrong := complete(directory, result, wanted)), wrong)
    lines = [json.loads(line) for line in (folder / "undisturbed" / "metrics.jsonl").read_text().splitlines()]
    test("metrics.jsonl has the trainer's own rate", abs(lines[10]["lr"] - 0.02 * (1 - 10 / STEPS)) < 1e-8, lines[10])


def stopped(w, trainer, wanted):
    """After a skipped step, and resumed with another layout: the checkpoint must say how often the optimizer has stepped, and that the last step was skipped."""
    folder = Path(w) / "stopped"
    directory, job = folder / "run", job_in(folder, two_sites(1, 1))
    p = start(job, directory, "--worker", trainer, TUNED="adamw", TUNED_MS="300")
    wait_for(lambda: step_of(directory) >= 2, running=[p], story=directory)
    os.kill(p.pid, signal.SIGINT)
    p.communicate(timeout=60)
    manifests = sorted((directory / "ckpt").glob("*/*/manifest.json"))
    past = json.loads(manifests[-1].read_text())["meta"].get("past", {}) if manifests else {}
    job = tiny_spec(folder, sites=one_site(2), train={"steps": STEPS, "batch": BATCH, "lanes": 8, "seed": SEED}, checkpoint={"every": "10 steps"}, export={"to": ["safetensors"]})
    result = run(job, directory, "--worker", trainer, "--resume", TUNED="adamw")
    wrong = complete(directory, result, wanted)
    test("stopped after a skipped step, resumed on one site: the same weights", past.get("last_skipped") and not wrong, f"{past} {wrong}")


def one_site_killed(w, trainer, wanted):
    """The servers are in the ranks: a death takes the run back to the copy in memory, or to the beginning."""
    folder = Path(w) / "embedded"
    job = job_in(folder, one_site(2))
    for point in ["ps-apply:kill:2", "ps-apply:kill:13"]:
        result = run(job, folder / point.replace(":", "-"), "--worker", trainer, failpoint=point, TUNED="adamw")
        test(f"one site, {point}: the same weights", not (wrong := complete(folder / point.replace(":", "-"), result, wanted)), wrong)


def messages(w, trainer):
    folder = Path(w) / "broken"
    job = job_in(folder, two_sites(1, 1))
    result = run(job, folder / "rate", "--worker", trainer, TUNED_BROKEN="rate cloud")
    test("rates that differ between sites: group, values and sites are named", result.returncode == 3 and "param_groups[1]['lr']" in result.stderr
         and "at site onprem" in result.stderr and "at site cloud" in result.stderr and "step 6" in result.stderr, result.stderr[-1500:])
    result = run(job, folder / "shape", "--worker", trainer, TUNED_BROKEN="shape cloud")
    test("models that differ: the tensor, both shapes and both ranks are named", result.returncode == 3
         and all(word in result.stderr for word in ("'bias'", "[4]", "[5]", "cloud/0", "onprem/0")), result.stderr[-1500:])
    result = run(job, folder / "gradient", "--worker", trainer, TUNED_BROKEN="gradient cloud")
    test("a gradient that is not finite: tensor, lanes, site and rank are named", result.returncode == 3 and "step 6: the gradient of tensor 'weight'" in result.stderr
         and "lanes 4-7 of site cloud, rank 0" in result.stderr, result.stderr[-1500:])


with workspace() as w:
    trainer = driver("tuned_trainer")
    weights = {kind: mathematics(w, trainer, kind) for kind in ("adamw", "adam", "sgd")}
    disturbed(w, trainer, weights["adamw"])
    stopped(w, trainer, weights["adamw"])
    one_site_killed(w, trainer, weights["adamw"])
    messages(w, trainer)
finish()
