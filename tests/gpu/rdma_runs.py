"""Whole runs over the RDMA device of this host, with CPUs. The two ranks of a site are told that
they are on two hosts. Prints TAP."""
import re
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "e2e"))
from harness import PROGRAM, complete, finish, report, run, skip, test, workspace   # noqa: E402
from job import all_logs, sites, write_job                                          # noqa: E402
from machine import doctor                                                          # noqa: E402

STEPS = 60
WORKER = f"""#!/bin/sh
VIADUCT_HOST_INDEX=$VIADUCT_RANK exec "{PROGRAM}" worker --run "$VIADUCT_RUN" \\
    --site "$VIADUCT_SITE" --rank "$VIADUCT_RANK" --incarnation "$VIADUCT_INCARNATION"
"""


def train(job, name, rdma, weights=None, failpoint=None):
    """Returns the report, the peers that rank 1 reached over RDMA, what is wrong, and the logs."""
    folder = job.with_name(name)
    result = run(job, folder, sites({"ranks": 2, "gpus": 0, "ps_shards": 1}), f"train.steps={STEPS}",
                 "checkpoint.every=30", "--worker", job.with_name("worker"), failpoint=failpoint,
                 timeout=600, **({} if rdma else {"VIADUCT_RDMA": "off"}))
    log = "".join(f.read_text() for f in folder.glob("log/worker-a-1.jsonl"))
    peers = sorted(re.findall(r"connection with (\w+) \d+/\d+ uses RDMA", log))
    return report(folder), peers, complete(folder, result, weights), all_logs(folder)


def main():
    if not doctor()["parts"]["RDMA verbs"]:
        skip("runs over RDMA", "this host has no active RDMA port")
        return
    with workspace() as name:
        job = write_job(Path(name))
        job.with_name("worker").write_text(WORKER)
        job.with_name("worker").chmod(0o755)
        plain, peers, wrong, logs = train(job, "tcp", False)
        test("a run over TCP", not wrong and not peers, wrong + logs)
        killed, peers, wrong, logs = train(job, "rdma", True, plain.get("weights_sha256"),
                                           f"worker-reduce:kill:{STEPS // 2}")
        test("over RDMA, with killed ranks: bitwise identical weights",
             not wrong and killed["restarts"], wrong + logs)
        test("... the old and the new rank reached the other rank and the shard over RDMA",
             peers.count("ps") >= 2 and peers.count("worker") >= 2, f"{peers}\n{logs}")


main()
finish()
