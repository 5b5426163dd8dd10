"""A run begun in one folder is measured and resumed from another one, and on a CPU with other instructions: what its result depends on is kept, compared and reported."""
import json
import shutil
import subprocess
from pathlib import Path

from harness import PROGRAM, environment, events, finish, one_site, report, spec, test, workspace

MLP = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [16]}


def viaduct_in(folder, *args, **env):
    return subprocess.run([PROGRAM, *map(str, args)], capture_output=True, text=True, timeout=120, env=environment(None, **env), cwd=folder)


def relative_spec(w, here, other):
    """The job with relative paths; `other` has other test images of the same names."""
    job = Path(spec(here, images=600, evaluate=300, model=MLP, sites=one_site(1), export=None, checkpoint={"every": "10 steps"}))
    keys = json.loads(job.read_text())
    for kind in ("train", "eval"):
        for which in ("images", "labels"):
            file = Path(keys["data"][kind][which])
            for folder in (here, other):
                (folder / "data").mkdir(exist_ok=True)
                shutil.copy(file, folder / "data" / f"{kind}-{which}")
            keys["data"][kind][which] = f"data/{kind}-{which}"
    replace_test_data(spec(w, images=600, evaluate=299), other)
    job.write_text(json.dumps(keys))


def replace_test_data(job, folder):
    keys = json.loads(Path(job).read_text())["data"]["eval"]
    for which in ("images", "labels"):
        shutil.copy(keys[which], folder / "data" / f"eval-{which}")


with workspace() as w:
    w = Path(w)
    here, other = w / "here", w / "other"
    here.mkdir()
    other.mkdir()
    relative_spec(w, here, other)
    r = viaduct_in(here, "run", "job.yaml", "--dir", "r", "train.steps=20", VIADUCT_KERNELS="plain")
    test("a run with relative data paths completes", r.returncode == 0, r.stderr[-800:])
    test("its spec holds whole paths", f'{here}/data/eval-images"' in (here / "r/spec.yaml").read_text(), (here / "r/spec.yaml").read_text()[:600])
    test("the report names the instruction set", report(here / "r")["world"]["kernels"] == ["plain"], report(here / "r")["world"])

    a, b = viaduct_in(here, "eval", "r", "--json"), viaduct_in(other, "eval", "../here/r", "--json")
    test("eval measures on the run's test images from any folder", a.returncode == 0 and b.returncode == 0 and json.loads(b.stdout)["accuracy"] == json.loads(a.stdout)["accuracy"]
         and json.loads(b.stdout)["samples"] == 300, a.stdout + b.stdout + b.stderr)

    r = viaduct_in(other, "run", "../here/r/spec.yaml", "--dir", "../here/r", "--resume", "train.steps=40")
    test("so does a resume", r.returncode == 0 and report(here / "r")["steps"] == 40, r.stderr[-800:])
    plan = json.loads((here / "r/plan.json").read_text())
    best = plan["machine"]["kernels"]
    mixed = [e["text"] for e in events(here / "r", "mixed kernels")]
    wanted = ["plain"] if best == "plain" else ["plain", best]
    test("a resume with other instructions is reported", report(here / "r")["world"]["kernels"] == wanted and len(mixed) == len(wanted) - 1
         and all(f"uses {best} kernels, and this run began with plain" in t for t in mixed), (best, mixed, report(here / "r")["world"]))

    replace_test_data(spec(w, images=600, evaluate=299), here)
    r = viaduct_in(here, "eval", "r")
    test("eval refuses test images that have changed", r.returncode == 3 and "data.eval has changed since this run began" in r.stderr, r.stderr)
    r = viaduct_in(here, "run", "r/spec.yaml", "--dir", "r", "--resume", "train.steps=60")
    test("so does a resume", r.returncode == 2 and "data.eval has changed since this run began" in r.stderr, r.stderr[-800:])

finish()
