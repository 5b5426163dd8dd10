"""Whole runs of the sanitizer builds: every process of a run under ThreadSanitizer, then under AddressSanitizer with kills. Any report fails."""
import json
import os
import subprocess
from pathlib import Path

from harness import (FULL, PROGRAM, ROOT, TINY_CNN, complete, finish, one_site, test, tiny_spec,
                     two_sites, workspace)

DOORS = [dict(site, door="127.0.0.1:0") for site in two_sites(1, 1)]
BUILDS = [("tsan", "TSAN_OPTIONS", two_sites(2, 1, 2), None), ("tsan", "TSAN_OPTIONS", one_site(2, 2), None),
          ("asan", "ASAN_OPTIONS", DOORS, "ps-apply:kill:20,coordinator-commit:kill:30,agent-manifest:kill"),
          ("asan", "ASAN_OPTIONS", one_site(2, 2), "worker-contribute:kill:9")]
BATCH = 128 if FULL else 32
TRAIN = {"steps": 60, "batch": BATCH, "lanes": 8, "seed": 7, "deterministic": True, "optimizer": {
    "name": "adamw", "lr": 0.01, "schedule": "cosine", "final": 0.01, "warmup": 10}}

with workspace() as w:
    # The wide layer makes messages of several TLS records.
    job = tiny_spec(w, model=dict(TINY_CNN, hidden=[512]), train=TRAIN,
                    images=4000 if FULL else 1000, evaluate=1000 if FULL else 300,
                    export={"to": ["onnx", "safetensors"], "prune": {"sparsity": 0.8, "epochs": 0.5}, "gate": {"max_total_drop": 1}})
    for i, (mode, variable, sites, failpoint) in enumerate(BUILDS):
        program = ROOT / "build" / mode / "viaduct"
        directory = Path(w) / f"run-{i}"
        name = f"{mode}, {len(sites)} site(s){', kills' if failpoint else ''}: complete, one hash, no finding"
        if not program.exists():
            test(name, False, f"{program} is missing: make test-builds builds it")
            continue
        env = dict(os.environ, **{variable: f"log_path={w}/{mode}-{i}:exitcode=66"})
        # A sanitizer changes which products the compiler fuses in the AVX kernels. So one site has
        # the plain kernels and the release build's weights, and two sites those of their own build.
        if len(sites) == 1:
            env["VIADUCT_KERNELS"] = "plain"
        wanted = json.loads(subprocess.check_output(
            [PROGRAM if len(sites) == 1 else program, "bench", "train", job, "--full", "--threads",
             "2", "--json"], timeout=240, env=env, cwd=ROOT))["weights_sha256"]
        if failpoint:
            env["VIADUCT_FAILPOINT"] = failpoint
        result = subprocess.run([program, "run", job, "--dir", directory, "sites=" + json.dumps(sites)], capture_output=True, text=True, timeout=240, env=env, cwd=ROOT)
        findings = "\n".join(f.read_text()[:3000] for f in Path(w).glob(f"{mode}-{i}.*"))
        wrong = complete(directory, result, wanted)
        test(name, not wrong and not findings, wrong + findings)
finish()
