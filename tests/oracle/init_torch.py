"""The spec and the script that `viaduct init --torch` writes run as they are, with the python3 of the PATH."""
import json
import os
import re
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "e2e"))
from forking import forking_path  # noqa: E402
from harness import ROOT, complete, finish, report, run, test, viaduct, workspace  # noqa: E402

PARAMETERS = 2 * 64 + 64 + 64 * 64 + 64 + 64 * 3 + 3


def accuracy(text: str) -> float:
    found = re.findall(r"accuracy on new points: (\d\.\d+)", text)
    return float(found[-1]) if found else 0.0


with forking_path("warm_loop") as forked, workspace() as w:
    folder = Path(w) / "Spirals 2"
    made = viaduct("init", "--torch", folder, "--sites", "2")
    test("init --torch writes a spec and a script", made.returncode == 0 and sorted(p.name for p in folder.iterdir()) == ["train.py", "train.yaml"], made.stderr)
    test("... and the spec is valid, with the folder's name", viaduct("validate", folder / "train.yaml").returncode == 0 and "name: spirals-2\n" in (folder / "train.yaml").read_text())
    again = viaduct("init", "--torch", folder)
    test("... once: files that exist stay", again.returncode == 6 and "exists" in again.stderr, again.stderr)

    plan = viaduct("plan", folder / "train.yaml", "--json", timeout=300)
    told = json.loads(plan.stdout or "{}")
    test("plan measures the script", told.get("parameters") == PARAMETERS and told.get("steps") == 400 and told["step_seconds_predicted"] > 0
         and told["sites"][0]["memory_per_rank_bytes"] > 50e6 and told["wan_bytes_per_step"] >= 2 * 4 * PARAMETERS, f"{plan.stderr}\n{plan.stdout[:1500]}")
    (folder / "fails.py").write_text("import no_such_package\n")
    without = viaduct("plan", folder / "train.yaml", "--json", f"worker.program={folder / 'fails.py'}", timeout=300)
    told = json.loads(without.stdout or "{}")
    test("... and says what is known of one that it cannot measure", without.returncode == 0 and "parameters" in told and told["parameters"] is None
         and told["sites"][0]["lanes"] == [0, 1] and "could not measure" in str(told["reasons"]), f"{without.stderr}\n{without.stdout[:1500]}")

    result = run(folder / "train.yaml", folder / "run", timeout=400, PATH=forked)
    said = "".join(p.read_text() for p in (folder / "run" / "log").glob("worker-*.out"))
    test("run trains it over both sites", not complete(folder / "run", result), complete(folder / "run", result))
    test("... and the code behind its loop has the trained model", accuracy(said) > 0.95 and said.count("accuracy") == 1, said[-2000:])
    test("... which learned", report(folder / "run").get("steps") == 400 and report(folder / "run")["final"]["train_loss"] < 0.2, report(folder / "run").get("final"))

    alone = subprocess.run(["python3", "train.py"], cwd=folder, capture_output=True, text=True, timeout=300,
                           env=dict(os.environ, PATH=forked, PYTHONPATH=str(ROOT / "python"), VIADUCT_LIBRARY=str(ROOT / "libviaduct.so"), OMP_NUM_THREADS="1"))
    test("the same script trains alone", alone.returncode == 0 and accuracy(alone.stdout) > 0.9, alone.stderr[-1500:])
finish()
