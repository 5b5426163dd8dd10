"""libviaduct.so as a training program sees it: every kind of tensor, values of its own, a program compiled for an earlier header, and a process without memory."""
import json
import re
import subprocess
from pathlib import Path

from harness import (ROOT, complete, events, finish, hurry, json_lines, logs, one_site, processes,
                     report, run, start, step_of, test, tiny_spec, two_sites, viaduct, wait_for,
                     workspace)

SLOW = "worker-reduce:slow:20"
SIZES = {"present": "sizeof(struct viaduct_config)", "first": "offsetof(struct viaduct_config, optimizer)"}


def build(w, name, size):
    """The trainer, which tells that size of its configuration."""
    program = Path(w) / name
    subprocess.run(["cc", "-Wall", "-Werror", "-O1", "-I", ROOT, f"-DKINDS_CONFIG_BYTES={size}", "-o", program, ROOT / "tests/e2e/kinds_trainer.c", "-L", ROOT,
                    "-lviaduct", f"-Wl,-rpath,{ROOT}", "-ldl"], check=True)
    return program


def job_of(w, name, sites, steps=12):
    directory = Path(w) / name
    directory.mkdir()
    return tiny_spec(directory, sites=sites, train={"steps": steps, "batch": 64, "lanes": 4, "optimizer": {"name": "sgd", "lr": 0.3}, "seed": 3},
                checkpoint={"every": "6 steps"}), directory / "r"


def lines_of(run_dir):
    return json_lines(run_dir / "metrics.jsonl")


def kinds(w):
    hashes = []
    for name, sites in (("present", one_site(2)), ("first", two_sites(1, 1))):
        job, run_dir = job_of(w, name, sites)
        result = run(job, run_dir, "--worker", build(w, f"trainer-{name}", SIZES[name]))
        wrong = complete(run_dir, result)
        test(f"a trainer of the {name} header trains tensors of every kind", not wrong, f"{wrong} {result.stderr[-800:]}")
        hashes.append(report(run_dir).get("weights_sha256"))
    test("the same weights from both", hashes[0] and hashes[0] == hashes[1], hashes)
    last = sorted((run_dir / "ckpt").glob("*/step-00000012"))[0]
    shown = viaduct("ckpt", "show", last).stdout
    test("ckpt show knows the type, and the second name of tied weights", re.search(r"table +\[7, 10000\] bf16\n", shown) and "head/weight" in shown
         and "the same as table" in shown and re.search(r"scale +\[\]\n", shown), shown)
    manifest = json.loads((last / "manifest.json").read_text())
    by_name = {t["name"]: t for t in manifest["tensors"]}
    test("so does the manifest", by_name["head/weight"]["alias"] == "table" and by_name["head/weight"]["blocks"] == [] and by_name["table"]["type"] == "bf16"
         and "type" not in by_name["scale"], by_name)
    test("ckpt verify", viaduct("ckpt", "verify", last).returncode == 0)
    raw = (run_dir / "export" / "float" / "model.safetensors").read_bytes()
    header = json.loads(raw[8:8 + int.from_bytes(raw[:8], "little")])
    body = raw[8 + int.from_bytes(raw[:8], "little"):]
    one, other = (body[slice(*header[k]["data_offsets"])] for k in ("table", "head/weight"))
    test("the export has the weights under both names, of the type that the program has", one == other and len(one) == 140000 and header["table"]["dtype"] == "BF16" and header["scale"]["shape"] == [], header)
    return run_dir


def own_values(run_dir):
    lines = lines_of(run_dir)
    test("every step has the program's own values", [m["values"]["check/step"] for m in lines] == list(range(1, 13)), lines[-1])
    test("the last one of a name counts, the mean over ranks", all(m["values"]["loss"] == 2 for m in lines), lines[0])
    test("they do not touch the keys of the run", lines[0]["loss"] > 1000 > lines[-1]["loss"], [m["loss"] for m in lines])
    test("what is measured after the last step is in its line", lines[-1]["values"].get("check/final") == 42 and "check/final" not in lines[-2]["values"], lines[-2:])
    page = (run_dir / "report.html").read_text()
    test("the run page has a curve of each", '"values":{' in page and '"check/step":[1,2,3' in page, page[-3000:])
    top = viaduct("top", run_dir, "--once").stdout
    test("top shows the newest", "check/final 42" in top, top)
    tags = b"".join(f.read_bytes() for f in (run_dir / "tb").iterdir())
    test("TensorBoard has them", b"values/check/step" in tags)


def killed(w, program):
    """The coordinator is killed: the lines before keep their values."""
    job, run_dir = job_of(w, "killed", two_sites(1, 1), steps=400)
    p = start(job, run_dir, "--worker", str(program), failpoint=SLOW)
    wait_for(lambda: step_of(run_dir) > 200, 120, story=run_dir)
    before = lines_of(run_dir)[:200]
    subprocess.run(["kill", "-9", str(processes(run_dir, "coordinator")[0][0])], check=True)
    hurry(run_dir, SLOW)
    out, err = p.communicate(timeout=120)
    wrong = complete(run_dir, subprocess.CompletedProcess([], p.returncode, out, err))
    after = lines_of(run_dir)
    test("a coordinator that is killed costs no values of earlier steps", not wrong and events(run_dir, "restarted")
         and [m["values"] for m in after[:200]] == [m["values"] for m in before], wrong)


def starved(w, program):
    """Allocations fail at one moment after the other while a rank joins and trains a step: each time it says so, or goes on. It never dies, and what could not be sent is sent later."""
    library = Path(w) / "starved.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-Wall", "-O1", "-o", library, ROOT / "tests/e2e/starved.c"], check=True)
    wrapper = Path(w) / "starving"
    wrapper.write_text(f"#!/bin/sh\nexec env LD_PRELOAD={library} KINDS_STARVE=${{STARVE_STEP}} {program}\n")
    wrapper.chmod(0o755)
    job, run_dir = job_of(w, "starved", two_sites(1, 1), steps=300)
    result = run(job, run_dir, "--worker", wrapper, timeout=300, STARVE_STEP="1")
    told = "".join(f.read_text(errors="replace") for f in (run_dir / "log").glob("worker-*.out"))
    counts = [int(n) for n in re.findall(r"starved: (\d+) told why, (\d+) went on", told) for n in n]
    wrong = complete(run_dir, result)
    test("a rank without memory never dies: it says so, or goes on", not wrong and len(counts) == 4 and counts[0] > 5 and not events(run_dir, "dead"),
         f"{wrong}\n{told[-3000:]}\n{logs(run_dir)}")


with workspace() as w:
    own_values(kinds(w))
    program = Path(w) / "trainer-present"
    killed(w, program)
    starved(w, program)
finish()
