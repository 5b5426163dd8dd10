"""Parameter servers at the only site keep the weights of a run over a death; memory stays in its bounds. Words choose scenarios: servers memory."""
import os
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))
import memory                                                     # noqa: E402
from harness import events, finish, hurry, paced, processes, report, run, start, step_of, test, tiny_spec, two_sites, wait_for, workspace   # noqa: E402

SLOW = paced(lane_ms=25)


def job(folder, sites):
    os.mkdir(folder)
    return tiny_spec(folder, images=2000, evaluate=100, export=None, sites=sites, checkpoint={"every": "20 steps", "keep": 3},
                train={"steps": 60, "batch": 64, "lanes": 8, "seed": 7, "deterministic": True, "optimizer": {"name": "adamw", "lr": 0.01}})


def servers(w):
    run(job(f"{w}/two", two_sites(1, 1)), f"{w}/two/r")
    wanted = report(f"{w}/two/r").get("weights_sha256")
    for shards in (1, 2):
        d = f"{w}/{shards}/r"
        p = start(job(f"{w}/{shards}", [{"name": "only", "via": "local", "ranks": 2, "ps_shards": shards}]), d, failpoint=SLOW)
        wait_for(lambda: step_of(d) >= 30, running=[p], story=d)
        for pid, _words in processes(d, "ps")[:1]:
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: events(d, "dead"), running=[p], story=d)
        hurry(d, SLOW)
        errors = p.communicate(timeout=120)[1]
        back = events(d, "rollback")
        test(f"one site with {shards} parameter server(s), one killed: the weights of two sites", wanted and report(d).get("weights_sha256") == wanted, errors[-1500:])
        test("with a single one the run goes back to its checkpoint" if shards == 1 else "with two no step is lost", events(d, "dead") and bool(back) == (shards == 1), back)


def memory_of_a_run(w):
    """10 million parameters; the process itself is a tenth of their bytes."""
    flat = 4 * memory.parameters(*memory.SIZES["small"])
    most, _seconds, _weights = memory.measure(memory.job_in(w, steps=6, every=3), f"{w}/r", "small", [])
    told = {k: round(v / flat, 2) for k, v in most.items()}
    test("a parameter server with AdamW takes at most 7 times its parameters", 4 < told["server"] <= 7, told)
    test("at most 9.5 times while it writes a checkpoint", 4 < told["server_checkpoint"] <= 9.5, told)
    test("4 lanes one after the other take 3 gradients", 3.9 < told["shared"] < 4.2, told)


SCENARIOS = {"servers": servers, "memory": memory_of_a_run}

for name in sys.argv[1:] or SCENARIOS:
    with workspace() as directory:
        SCENARIOS[name](directory)
finish()
