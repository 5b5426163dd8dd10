"""Starts the test cluster, and runs a command or a shell on its login node: up.py [COMMAND...].

Use `srun` there for the nodes, and the printed command for the cloud machine.
"""
import argparse
import importlib
import shlex
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--nat-ports", type=int, help="the cloud's connections to one address")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    given = parser.parse_args()
    sys.path[0] = str(TESTS)
    sys.path.append(str(TESTS / "e2e"))
    rig = importlib.import_module("cluster.rig")
    if reason := rig.why_not():
        parser.error(reason)
    with rig.Cluster(given.nodes, given.nat_ports) as cluster:
        sys.stderr.write(cluster.slurm.ask("sinfo"))
        print(f"The cluster's home is {cluster.export}, and the cloud's {cluster.folder}/cloud.\n"
              "For a shell on the cloud machine, run in another terminal:\n   ",
              shlex.join(cluster.cloud.command("bash")), file=sys.stderr)
        return cluster.login.popen(*given.command or ["bash"]).wait()


if __name__ == "__main__":
    sys.exit(main())
