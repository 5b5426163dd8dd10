"""A parameter server's throughput for one large sum, against a bare TLS stream.

usage: python3 bench/server_speed.py [MEGABYTES [PAIRS [CODEC]]]       (default: 256 9 none)
Two stub ranks at two sites each send MEGABYTES to the one server of a hub, and fetch the sum. In
turn, bare_tls.c receives and sends as much. Both have one thread, so throughput is bytes per second
of its CPU time. Prints a line of JSON. Exits with 1 if the median ratio is below 0.8.
With a codec, bytes still count as fp32. plan/shapes.c has its price of a value from this.
"""
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/e2e"))
import harness
from stub_nodes import StubRun, cpu_seconds, hub, site

HERE = Path(__file__).resolve().parent
TENSOR_ELEMENTS, WARM_ROUNDS, SITES, GOAL = 1 << 20, 3, 2, 0.8


def start_bare(folder: Path, size_bytes: int) -> "subprocess.Popen[str]":
    program, certificate, key = folder / "bare_tls", folder / "bare.crt", folder / "bare.key"
    subprocess.run(["cc", "-O2", "-o", program, HERE / "bare_tls.c", "-lssl", "-lcrypto"],
                   check=True)
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=bare",
                    "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return subprocess.Popen([program, certificate, key, str(size_bytes)], stdin=subprocess.PIPE,
                            stdout=subprocess.PIPE, text=True)


def bare_seconds(bare: "subprocess.Popen[str]") -> float:
    assert bare.stdin and bare.stdout
    print(file=bare.stdin, flush=True)
    return float(bare.stdout.readline())


def measure(folder: Path, tensors: int, pairs: int, codec: str) -> list[tuple[float, float]]:
    """GB/s of the server and of the bare stream."""
    size_bytes, rounds = 4 * tensors * TENSOR_ELEMENTS, range(WARM_ROUNDS, WARM_ROUNDS + pairs + 1)
    sites = [hub(), *(site(f"s{i}", 1, 1, via="join", ps_shards=0) for i in range(SITES))]
    os.environ.update({} if codec == "none" else {"STUB_ENCODES": "1"})
    run = StubRun(folder, sites, (tensors, TENSOR_ELEMENTS, rounds.stop), held=rounds,
                  coordinator={"door": "hub"},
                  sync={"between": {"wait": "forever", "codec": codec}})
    run.join_all()
    run.reach(rounds[0])
    (server, _), = harness.processes(run.dir, "ps")
    found = []
    with start_bare(folder, size_bytes) as bare:
        bare_seconds(bare)
        for number in rounds[:-1]:
            before_s = cpu_seconds(server)
            run.release(number)
            run.reach(number + 1)
            theirs_s = sum(bare_seconds(bare) for _ in range(SITES))
            ours_s = cpu_seconds(server) - before_s     # the other site may have been later
            found.append((2e-9 * SITES * size_bytes / ours_s, 2e-9 * SITES * size_bytes / theirs_s))
    run.release(rounds[-1])
    run.completes()
    return found


def main(size: str = "256", pairs: str = "9", codec: str = "none") -> int:
    megabytes = int(size)
    with harness.workspace() as folder:
        found = measure(Path(folder), (megabytes << 20) // (4 * TENSOR_ELEMENTS), int(pairs), codec)
    ratios = [ours / theirs for ours, theirs in found]
    ours, theirs = (statistics.median(column) for column in zip(*found))
    print(json.dumps({"bench": "server_speed", "megabytes": megabytes, "codec": codec,
                      "server_gb_per_s": round(ours, 2), "bare_gb_per_s": round(theirs, 2),
                      "ratio": round(statistics.median(ratios), 2),
                      "range": [round(min(ratios), 2), round(max(ratios), 2)]}))
    return int(statistics.median(ratios) < GOAL)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
