"""Whole runs on the fake driver and the fake NCCL end with the weights of the CPU path."""
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import (ROOT, complete, driver, events, finish, logs, one_site, report, run, skip,
                     spec, test, two_sites, workspace)

FAKES = ROOT / "build/release/fake"
TRAIN = {"steps": 6, "batch": 32, "lanes": 8, "seed": 7,
         "optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0.9}}
# gpu_trainer has its own model and data, but each run loads and times those of the spec.
UNUSED = {"images": 64, "evaluate": 8,
          "model": {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [1]}}
ON_GPU = "the optimizer runs on the GPU"
ARENA_BYTES = 4 * (66048 + 1024 + 64 + 30016)     # of gpu_trainer.c
OPEN_MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "OMPI_MCA_rmaps_base_oversubscribe": "1"}


def train(w, title, sites, devices, wanted, logged, *keys, **env):
    """One test. logged: a text in the log of each rank with a GPU. Returns the run's folder."""
    folder = Path(tempfile.mkdtemp(dir=w))
    job, directory = spec(folder, train=TRAIN, sites=sites, export=None, **UNUSED), folder / "run"
    result = run(job, directory, *keys, "--worker", driver("gpu_trainer"), timeout=180,
                 VIADUCT_CUDA_LIBRARIES=str(FAKES), VIADUCT_DEVICE="cpu", TRAINER_DEVICES=devices,
                 VIADUCT_PLUGINS=str(FAKES.parent / "plugins"), **env)
    wrong = complete(directory, result, wanted)
    for rank, device in enumerate(devices):
        log = directory / f"log/worker-onprem-{rank}.jsonl"
        if not wrong and device != "c" and logged not in log.read_text():
            wrong = f"rank {rank} does not log '{logged}'\n{logs(directory)}"
    if bool(events(directory, "dead")) != any(n.endswith(("_FAULT", "failpoint")) for n in env):
        wrong += f"deaths: {events(directory, 'dead')}\n{logs(directory)}"
    test(title, not wrong, wrong)
    return directory


def weights(directory):
    return report(directory).get("weights_sha256", "none")


def plain(w, wanted):
    train(w, "one rank needs no NCCL", one_site(1), "0", wanted, "over nccl",
          FAKE_NCCL_VERSION="1")
    near = train(w, "two ranks", one_site(2), "01", wanted, ON_GPU)
    far = train(w, "three ranks on two hosts, and a second site", two_sites(3, 2), "012", wanted,
                "over nccl", TRAINER_HOSTS="001")
    warnings = [(d / "log/worker-onprem-0.jsonl").read_text().count("not encrypted")
                for d in (near, far)]
    test("... only this run warns that NCCL does not encrypt", warnings == [0, 1], warnings)
    loose = train(w, "three ranks without train.deterministic", one_site(3), "012", None,
                  "over nccl", "train.deterministic=false")
    test("... NCCL adds in its own order", weights(loose) != wanted)
    if shutil.which("mpirun") and (FAKES.parent / "plugins/viaduct-mpi.so").exists():
        train(w, "the ranks of an MPI job", [{**one_site(2)[0], "via": "mpirun"}], "01", wanted,
              "over nccl", **OPEN_MPI)
    else:
        skip("the ranks of an MPI job", "no Open MPI")


def fallbacks(w, wanted):
    train(w, "ranks that share a GPU", one_site(2), "00", wanted, "share a GPU")
    train(w, "a rank without a GPU", one_site(3), "0c1", wanted, "rank 1 has no GPU")
    train(w, "VIADUCT_NCCL=off", one_site(1), "0", wanted, "is off", VIADUCT_NCCL="off")
    # A rank with four lanes needs about 4.5 arenas, and one of them before it has lanes.
    for free, reserve, logged in ((7, 2, "over nccl"), (7, 4, "for its activations"),
                                  (0, 0, "rank 1: cuda:1"), (3, 0, "rank 1: buffers for sums")):
        directory = train(w, f"a GPU has room for {free} arenas, and {reserve} must stay free",
                          one_site(2), "01", wanted, logged, FAKE_CUDA_MEMORY_MB="16",
                          TRAINER_FREE=str(free * ARENA_BYTES),
                          TRAINER_RESERVE=str(reserve * ARENA_BYTES))
    test("... a site that has left NCCL does not log that it uses it",
         "over nccl" not in (directory / "log/worker-onprem-0.jsonl").read_text())


def faults(w, wanted):
    directory = train(w, "kill -9 inside a transfer", two_sites(3, 1), "012", wanted, "over nccl",
                      TRAINER_FAULT="die:1:8")
    dead = events(directory, "dead")
    test("... the event names the rank", dead and dead[0]["who"] == "worker onprem/1", dead)
    test("... NCCL is not blamed", not list(directory.glob("state/nccl-failures-*")))
    directory = train(w, "a fault of a GPU inside a transfer", one_site(2), "01", wanted,
                      "over nccl", TRAINER_FAULT="gpu:1:8")
    test("... NCCL is not blamed", not list(directory.glob("state/nccl-failures-*")))
    log = (directory / "log/worker-onprem-0.jsonl").read_text()
    test("... the other rank names the GPU", "rank 1: cuda:1" in log and "error 214" in log, log)
    directory = train(w, "an error of NCCL", one_site(2), "01", wanted, "over nccl",
                      TRAINER_FAULT="fail:1:8")
    log = "".join(f.read_text() for f in directory.glob("log/worker-*.jsonl"))
    test("... its reason is logged", "injected fault" in log, log)
    test("... one failure does not turn NCCL off", "in host memory" not in log, log)
    directory = train(w, "NCCL fails after each start, so the site sums in host memory",
                      one_site(2), "01", wanted, "failed soon after they started",
                      FAKE_NCCL_FAULT="fail:1:3")
    test("... after two failures", (directory / "state/nccl-failures-onprem").stat().st_size == 2)


def optimizer(w, wanted):
    for wish, reason in (("auto", "more than half"), ("on", "allocate")):
        directory = train(w, f"VIADUCT_GPU_OPTIMIZER={wish}, and one GPU is full", one_site(2),
                          "01", wanted, "the optimizer runs on the", TRAINER_CRAMPED="1",
                          FAKE_CUDA_MEMORY_MB="16", VIADUCT_GPU_OPTIMIZER=wish)
        log = [(directory / f"log/worker-onprem-{rank}.jsonl").read_text() for rank in (0, 1)]
        test("... only its optimizer runs on the CPU",
             ON_GPU in log[0] and ON_GPU not in log[1] and reason in log[1], log)
    directory = train(w, "ranks with shards on GPUs are killed", one_site(2), "01", wanted, ON_GPU,
                      TRAINER_PAUSE="1", failpoint="ps-apply:kill:5")
    back = events(directory, "rollback")
    test("... they had agreed on a copy in RAM", back and "to step 0" not in str(back[-1]), back)
    directory = train(w, "the first copy in RAM stalls, and the rank is killed later", one_site(1),
                      "0", None, ON_GPU, "train.steps=3",
                      failpoint="worker-contribute:slow:1100,worker-snapshot:slow:300,"
                                "ps-apply:kill:3")
    back = events(directory, "rollback")
    test("... the stall did not delay the next copy", back and "to step 2" in str(back[-1]), back)


def bus(w):
    """With one lane nothing is added, so all kernels are the shard's: norms, parameters, states."""
    def copies(wish, wanted, logged):
        log = Path(w) / f"bus-{wish}"
        directory = train(w, f"VIADUCT_GPU_OPTIMIZER={wish}: three launches per step at most",
                          one_site(1), "0", wanted, logged, "train.lanes=1",
                          FAKE_CUDA_TRAFFIC=str(log), VIADUCT_GPU_OPTIMIZER=wish,
                          TRAINER_GPU_TRAP=f"cuLaunchKernel:{3 * (TRAIN['steps'] - 1) + 1}:719")
        # The tests of the GPU come first, and each copies one size.
        lines = log.read_text().splitlines(keepends=True)
        tests = list(dict.fromkeys(line.split()[1] for line in lines))[:2]
        return "".join(line for line in lines if line.split()[1] not in tests), weights(directory)

    def size(lines):
        return sum(map(int, lines.split()[1::2]))

    blocks, own = 4, 2 * ARENA_BYTES    # the trainer computes on the host
    on_cpu, wanted = copies("off", None, "is off")
    test("... on the CPU, a step moves the model over the bus twice",
         size(on_cpu) / TRAIN["steps"] - own > 1.9 * ARENA_BYTES, on_cpu)
    # From one step's norms to the next. On a slow machine some steps also have a RAM copy.
    steps = copies("auto", wanted, ON_GPU)[0].split(f"to-host {8 * blocks}\n")[1:-1]
    least = min((size(step) + 8 * blocks - own for step in steps), default=0)
    test("... on the GPU, an ordinary step moves 12 bytes per block",
         least in (12 * blocks, 12 * blocks + 7 * 4), steps)    # odd steps put 'mean' from the host
    lost = []
    for launch, place in ((7, "the norms"), (9, "a half-applied step")):
        directory = train(w, f"a fault of the GPU in {place}", one_site(1), "0", wanted,
                          "the optimizer on the GPU failed", "train.lanes=1",
                          "checkpoint.ram_every=1",
                          TRAINER_GPU_FAULT=f"cuLaunchKernel:{launch}:719")
        lost += [restart["lost_steps"] for restart in report(directory).get("restarts", [])]
    test("... no step is committed without its norms", lost == [0, 1], lost)


def codecs(w):
    for codec, devices in (("int8", "0"), ("int4", "012")):
        key, sites = f"sync.between.codec={codec}", two_sites(len(devices), len(devices))
        cpu = train(w, f"{codec} on CPUs", sites, "c" * len(devices), None, "", key)
        train(w, f"{codec} on GPUs", sites, devices, weights(cpu), "over nccl", key)


def main():
    driver("gpu_trainer")
    if not (FAKES / "libnccl.so.2").exists():
        skip("runs over NCCL", "no nvcc, or no nccl.h")
        finish()
    with workspace() as w:
        wanted = weights(train(w, "one rank on the CPU", one_site(1), "c", None, ""))
        with ThreadPoolExecutor(2) as pool:     # a short run often waits, to start and to end
            first = [pool.submit(each, w, wanted) for each in (plain, faults, optimizer, fallbacks)]
            for done in first + [pool.submit(each, w) for each in (bus, codecs)]:
                done.result()
    finish()


main()
