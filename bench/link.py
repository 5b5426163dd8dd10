"""Two sites with local steps over emulated links, against the same two on a fast one: which share of the speed is left. See bench/link.sh."""
import json
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/e2e"))
from harness import PROGRAM, ROOT, environment, events, kill_all, processes, spec, step_of, viaduct, wait_for, workspace   # noqa: E402
from wan import Wan, inside   # noqa: E402

PORT = 7322
LINKS = {"fast": (10000, 0.0, 0.0), "100 Mbit/s, 50 ms": (100, 100.0, 0.0), "20 Mbit/s, 200 ms, 1 % loss": (20, 400.0, 0.01)}
MODEL = {"family": "cnn", "classes": 10, "input": [1, 28, 28], "channels": [24, 48], "hidden": [128]}
TRAIN = {"steps": 1000000, "batch": 256, "lanes": 2, "seed": 7, "optimizer": {"name": "adamw", "lr": 0.001}}


def job_in(folder, way):
    sites = [{"name": "home", "via": "local", "ranks": 1, "ps_shards": 1}, {"name": "edge", "via": "join", "ranks": 1, "ps_shards": 1}]
    return spec(folder, images=60000, sites=sites, export=None, checkpoint={"every": "100000 steps"}, coordinator={"listen": f"{Wan.HOME}:{PORT}", "address": f"{Wan.HOME}:{PORT}"},
                model=MODEL, train=TRAIN, sync={"between": {"mode": "local", "growth": 0, **{k: way[k] for k in ("every", "span_epochs", "codec")}}})


def proposal(folder, mbits, rtt_ms):
    """What `viaduct plan` says of this link."""
    job = spec(folder, images=60000, export=None, model=MODEL, train=dict(TRAIN, steps=1000), sites=[{"name": n, "via": "local", "ranks": 1, "ps_shards": 1} for n in ("home", "edge")])
    plan = viaduct("plan", job, "--json", "--link", f"{mbits}Mbit/s,{rtt_ms / 2}ms")
    return json.loads(plan.stdout)["link"]["proposed"]


def lines(run_dir):
    return [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]


def once(folder, link, way, rounds):
    """Samples per second over `rounds` rounds in which both sites work."""
    folder.mkdir()
    run_dir, edge_dir = folder / "run", folder / "edge"

    def start(where, *args):
        return subprocess.Popen(inside(where, PROGRAM, *map(str, args)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=environment(), cwd=ROOT, start_new_session=True)

    with Wan(*link) as wan:
        run = start(wan.home, "run", job_in(folder, way), "--dir", run_dir)
        try:
            wait_for(lambda: events(run_dir, "view"), story=run_dir)
            start(wan.edge, "join", f"{wan.HOME}:{PORT}", "--site", "edge", "--token", run_dir / "state/tokens/edge.token", "--dir", edge_dir)
            wait_for(lambda: events(run_dir, "site works"), 240, story=run_dir)
            first = events(run_dir, "site works")[0]["step"] + way["every"]     # one round more, in which it gets its replicas
            wait_for(lambda: step_of(run_dir) >= first, 300, story=run_dir)
            before = wan.crossed()
            began = lines(run_dir)[-1]
            wait_for(lambda: lines(run_dir)[-1]["round"] >= began["round"] + rounds, 600, every=1)
            end, bytes_sent = lines(run_dir)[-1], sum(wan.crossed()) - sum(before)
            count = end["round"] - began["round"]
            return {"samples_per_second": round((end["step"] - began["step"]) * TRAIN["batch"] / (end["seconds"] - began["seconds"]), 1), "mb_per_round": round(bytes_sent / count / 1e6, 3),
                    "between_seconds": round(statistics.median(m["between_max_seconds"] or 0 for m in lines(run_dir)[-count:]), 2)}
        finally:
            while processes(run_dir) + processes(edge_dir):
                kill_all(run_dir)
                kill_all(edge_dir)
                time.sleep(0.1)
            run.wait()


def main():
    rounds = int(sys.argv[1])
    out = {"bench": "link"}
    with workspace() as directory:
        for name, link in LINKS.items():
            if name == "fast" or (sys.argv[2:] and str(link[0]) not in sys.argv[2:]):
                continue
            folder = Path(directory) / str(link[0])
            folder.mkdir()
            way = proposal(folder, link[0], link[1])
            found = {kind: once(folder / kind, LINKS["fast"] if kind == "fast" else link, way, rounds) for kind in ("fast", "slow")}
            out[name] = {"every": way["every"], **found["slow"], "share_of_the_speed": round(found["slow"]["samples_per_second"] / found["fast"]["samples_per_second"], 3)}
            print(json.dumps({name: out[name], "fast": found["fast"]}), file=sys.stderr, flush=True)
    print(json.dumps(out))


if __name__ == "__main__":
    main()
