#!/usr/bin/env bash
# Training samples/s on the demo network: ours and PyTorch in turn (A B B A ...), and the median of
# the paired ratios. bench/train.sh [THREADS|cuda:N [PAIRS]]
# On a GPU it needs no data set, and uses the PyTorch of python3. BENCH_REHEARSAL=1 only tries it.
set -eu
cd "$(dirname "$0")/.."
threads=${1:-1} pairs=${2:-4} steps=40 device=cpu peer_device=cpu keys=()
if [[ $threads == cuda:* ]]; then
    device=$threads peer_device=$threads threads=1 pairs=${2:-3} steps=2000 python=python3
    data=$(mktemp -d)
    trap 'rm -r "$data"' EXIT
    python3 -c 'import os, pathlib, struct, sys
n, data = 12800, pathlib.Path(sys.argv[1])
(data / "images").write_bytes(struct.pack(">4I", 0x803, n, 28, 28) + os.urandom(n * 28 * 28))
(data / "labels").write_bytes(struct.pack(">2I", 0x801, n) + bytes(range(10)) * (n // 10))' "$data"
    keys=(data.{train,eval}"={images: $data/images, labels: $data/labels}" "train.epochs=50")
    if [ "${BENCH_REHEARSAL:-}" = 1 ]; then
        pairs=1 steps=1 peer_device=cpu keys+=(train.batch=4 train.lanes=4)
    fi
else
    bash tests/oracle/venv.sh >&2
    python=build/venv-oracle/bin/python
fi
ours() {
    VIADUCT_DEVICE=$device "${VIADUCT_PROGRAM:-./viaduct}" bench train \
        jobs/examples/fashion-mnist.yaml "${keys[@]}" --steps $steps --threads "$threads" --json
}
peer() {
    env -u OPENBLAS_CORETYPE -u OPENBLAS_L2_SIZE \
        "$python" bench/peer_train.py $steps "$threads" "$peer_device"
}
rows=""
for i in $(seq "$pairs"); do
    if [ $((i % 2)) -eq 1 ]; then a=$(ours); b=$(peer); else b=$(peer); a=$(ours); fi
    rows="$rows$a"$'\t'"$b"$'\n'
done
printf '%s' "$rows" | python3 -c '
import json, statistics, sys
pairs = [[json.loads(x) for x in line.split("\t")] for line in sys.stdin if line.strip()]
ratios = [a["samples_per_second"] / b["samples_per_second"] for a, b in pairs]
cpu = next((l.split(":")[1].strip() for l in open("/proc/cpuinfo") if l.startswith("model name")), "?")
print(json.dumps({"bench": "train", "cpu": cpu, "threads": int(sys.argv[1]), "ours_samples_per_second": statistics.median(a["samples_per_second"] for a, _ in pairs),
    "peer_samples_per_second": statistics.median(b["samples_per_second"] for _, b in pairs), "peer": "PyTorch " + pairs[0][1]["torch"],
    "kernels": pairs[0][0]["kernels"],
    "ratio": round(statistics.median(ratios), 3), "ratio_min": round(min(ratios), 3), "ratio_max": round(max(ratios), 3)}))' "$threads"
