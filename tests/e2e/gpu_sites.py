"""`sites[].gpus` under each launcher, and in doctor, plan, validate and init. The CUDA libraries
are the fakes, and hwloc reads a machine with two sockets from a file. Prints TAP."""
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import slurm_cluster
from harness import (PROGRAM, ROOT, complete, driver, environment, finish, free_ports, report, run,
                     skip, start, test, viaduct, wait_for, workspace)

sys.path.append(str(ROOT / "tests/gpu"))
from job import all_logs, sites, write_job      # noqa: E402

FAKES = ROOT / "build/release/fake"
NO_GPU = {"CUDA_VISIBLE_DEVICES": ""}
GPUS = {"VIADUCT_CUDA_LIBRARIES": str(FAKES)}
SOCKETS = {**GPUS, "HWLOC_XMLFILE": str(ROOT / "tests/fixtures/two-sockets.xml")}
# A rank notes what it was given, and then trains on the CPU.
RANK = """#!/bin/sh
cores=$(sed -n 's/^Cpus_allowed_list:\\s*//p' /proc/$$/status)
echo "$VIADUCT_DEVICE ${{CUDA_VISIBLE_DEVICES-unset}} ${{VIADUCT_NIC:-none}} $cores" \\
    >"$VIADUCT_RUN/place-$VIADUCT_SITE-$VIADUCT_RANK"
exec {trainer}
"""


def call(env, *args):
    return viaduct(*args, env=environment(**env))


def places(folder, words=2):
    return [" ".join(p.read_text().split(" ")[:words]).strip()
            for p in sorted(folder.glob("place-*"))]


def script_job(w):
    (w / "rank").write_text(RANK.format(trainer=driver("own_trainer")))
    (w / "rank").chmod(0o755)
    (w / "script.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "script", "worker": {"program": str(w / "rank")},
        "train": {"steps": 3, "batch": 32, "lanes": 8, "optimizer": {"lr": 0.01}}, "export": None}))
    return w / "script.yaml"


def without_gpus(w, job):
    two = sites({"gpus": 2, "ranks": 2})
    r = run(job, w / "none", two, **NO_GPU)
    test("no GPU: run refuses, with the remedy, and leaves no folder", r.returncode == 4
         and "no usable GPU" in r.stderr and "`gpus: 0`" in r.stderr and not (w / "none").exists(),
         r)
    r = call(NO_GPU, "validate", job, two)
    test("... validate warns", r.returncode == 0 and "no usable GPU" in r.stderr, r)
    warned = ["requests no GPUs" in call(NO_GPU, "validate", job,
                                         sites({"via": "slurm", "partition": "gpu", **more})).stderr
              for more in ({}, {"gpus": 0}, {"gpus": 1}, {"slurm": {"gres": "gpu:1"}})]
    test("... and warns of a GPU partition without a request", warned == [1, 0, 0, 0], warned)
    plans = [json.loads(call(NO_GPU, "plan", job, sites({"via": "slurm", "gpus": n, "ranks": 4}),
                             "--gpu-memory", 1.5, "--json").stdout) for n in (4, 1)]
    own, shared = (p["sites"][0]["gpus"]["needed_bytes"] for p in plans)
    refused = [any("NOT fit: a GPU" in why for why in p["reasons"]) for p in plans]
    test("... plan shows that one rank fits a GPU and four do not",
         shared == 4 * own and refused == [False, True], plans)
    test("... --gpu-memory takes fractions", plans[0]["sites"][0]["gpus"]["memory_bytes"] == 1.5e9)
    largest = max(shard["bytes"] for shard in plans[0]["shards"])
    test("... and the optimizer's memory, unless the ranks share a GPU",
         [p["sites"][0]["gpus"]["optimizer_bytes"] for p in plans] == [3 * largest, 0], plans)
    r = call(NO_GPU, "slurm", "render", job, sites({"via": "slurm", "gpus": 4, "ranks": 4}))
    test("... a Slurm job has cores for NCCL and the links", "--cpus-per-task=12\n" in r.stdout, r)
    r = call(NO_GPU, "plan", job, sites({"via": "slurm", "gpus": 4, "ranks": 4}), "--json",
             "sync.between={mode: local, every: 4}")
    more = json.loads(r.stdout)["sites"][0]["gpus"]["needed_bytes"] - own
    test("... local steps add a lane's weights, and SGD's momentum in five places",
         more == 6 * 4 * (65 * 16 + 17 * 4), more)
    r = call(NO_GPU, "init", "--via", "slurm", "--gpus", 4)
    test("... init --gpus", "ranks: 4, time: 4h, gpus: 4}" in r.stdout, r)
    r = call(NO_GPU, "init", "--via", "slurm", "--gpus", 8, "--sites", 2)
    test("... init gives each of 16 GPUs a lane", "lanes: 16" in r.stdout, r)


def commands(w, job):
    found = json.loads(call(SOCKETS, "doctor", "--json").stdout)
    test("doctor lists the libraries, and each GPU with its cores and NIC",
         all(found["parts"][name] for name in ("GPU driver", "CUDA", "cuDNN", "NCCL"))
         and [(g["cores"], g["nic"]) for g in found["gpus"]][1:3]
         == [("0,2,4-5", "mlx5_0"), ("1,3,6-7", "mlx5_3")], found)
    test("... and its peers", [g["peers"] for g in found["gpus"]] == [[1], [0], [3], [2]], found)
    r = call({**GPUS, "FAKE_CUDA_FAIL": "cuModuleLoadData:1:222"}, "doctor")
    test("... and finds a GPU that cannot load the kernels", "CUDA_ARCHS" in r.stdout, r)
    r = call({**GPUS, "FAKE_CUDNN_CUDA": "99000"}, "doctor")
    test("... and refuses a cuDNN without its cuBLASLt", "needs libcublasLt.so.99" in r.stdout, r)
    r = call({**GPUS, "FAKE_CUDA_GPUS": "1", "FAKE_CUDA_MEMORY_MB": "1000"}, "plan", job,
             sites({}, {}))
    test("plan adds up the sites that share a GPU of this machine", "NOT fit: a GPU" in r.stdout, r)
    r = call({**GPUS, "FAKE_CUDA_GPUS": "3"}, "init")
    test("init starts one rank per GPU", "ranks: 3}" in r.stdout, r)
    r = run(job, w / "few", sites({"gpus": 3}), **GPUS, CUDA_VISIBLE_DEVICES="1,3")
    test("too few GPUs: the error names the variable that hides the others",
         r.returncode == 4 and "only 2 with CUDA_VISIBLE_DEVICES=1,3" in r.stderr, r)


def built_in(w, job):
    r = run(job, w / "auto", sites({"ranks": 2}, {"ranks": 2}), "train.steps=2", **GPUS)
    wrong, logged = complete(w / "auto", r), all_logs(w / "auto")
    test("sites as in the demo use all four GPUs without being asked",
         not wrong and all(f"rank {n % 2} uses GPU {n}" in logged for n in range(4))
         and "2 ranks sum over nccl" in logged, wrong or logged)
    r = run(job, w / "slow", sites({"gpus": 1}), "train.steps=2", failpoint="worker-join:slow:3000",
            VIADUCT_RELAUNCH_MS="1000", **GPUS)
    test("a worker with a required GPU may start slowly",
         not complete(w / "slow", r) and not report(w / "slow")["restarts"], r)
    (w / "broken").mkdir()
    (w / "broken/libcudnn.so.9").write_text("")
    r = run(write_job(w, "cnn"), w / "cpu", VIADUCT_CUDA_LIBRARIES=f"{w}/broken:{FAKES}")
    test("without cuDNN, `auto` trains a cnn on CPUs and warns",
         not complete(w / "cpu", r) and "trains on CPUs" in r.stderr and "cuDNN" in r.stderr, r)


def failures(w, job):
    for name, fault in (("start", "cuModuleLoadData:1:222"), ("lane", "cuLaunchKernel:1:700")):
        r = run(job, w / name, sites({"gpus": 1}), **GPUS, FAKE_CUDA_FAIL=fault)
        test(f"a required GPU fails in the {name}: the run names the cause and `gpus: 0`", r.returncode > 0
             and f"CUDA error {fault[-3:]}" in r.stderr and "`gpus: 0`" in r.stderr, r)
    r = run(job, w / name, sites({"gpus": 0}), "--resume", **GPUS, FAKE_CUDA_FAIL=fault)
    test("... and with that, it resumes", not complete(w / name, r), r)


def launchers(w, script):
    def expect(title, name, wanted, *args, **env):
        wrong = complete(w / name, run(script, w / name, *args, **env))
        got = places(w / name, len(wanted[0].split()))
        test(title, not wrong and got == wanted, wrong or got)

    expect("each site gets its own GPUs, and `gpus: 0` hides all", "three",
           ["cuda:0 3,1", "cuda:0 1,3", "cuda:0 0", "cpu"],
           sites({"gpus": 2, "ranks": 2}, {}, {"gpus": 0}), **GPUS, CUDA_VISIBLE_DEVICES="3,1,0")
    cores = os.sched_getaffinity(0)
    if not {0, 1} <= cores:
        skip("ranks are bound to cores", "needs the cores 0 and 1")
        return
    os.sched_setaffinity(0, {0, 1})
    near = ["cuda:0 0,1,2,3 mlx5_1 0", "cuda:0 2,3,0,1 mlx5_3 1"]
    expect("local: ranks run near their GPUs", "local", near, sites({"ranks": 2}), **SOCKETS)
    expect("VIADUCT_BIND=none", "unbound", [p[:-1] + "0-1" for p in near], sites({"ranks": 2}),
           **SOCKETS, VIADUCT_BIND="none")
    if shutil.which("mpirun"):
        expect("mpirun: ranks run near their GPUs", "mpi", near,
               sites({"ranks": 2, "via": "mpirun"}), **SOCKETS, OMPI_MCA_btl="self,vader")
    else:
        skip("mpirun", "not installed")
    os.sched_setaffinity(0, cores)


def joining(w, script):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    home = start(script, w / "home", sites({"gpus": 0}, {"via": "join", "gpus": 2, "ranks": 2}),
                 f"coordinator={{listen: '{address}', address: '{address}'}}",
                 "train.steps=1000000", failpoint="worker-contribute:slow:100")
    token = wait_for(lambda: places(w / "home") and next((w / "home").rglob("b.token"), None))
    join = ["join", address, "--site", "b", "--token", str(token), "--dir", str(w / "guest")]
    r = call(NO_GPU, *join)
    test("join: a machine without the GPUs is refused",
         r.returncode == 4 and "no usable GPU" in r.stderr, r)
    guest = subprocess.Popen([PROGRAM, *join], env=environment(**GPUS), stderr=subprocess.DEVNULL)
    test("... and with them, the same command gives each rank one",
         wait_for(lambda: places(w / "guest") == ["cuda:0 0,1", "cuda:0 1,0"], story=lambda: all_logs(w / "guest")))
    home.terminate()
    home.communicate(timeout=60)
    guest.terminate()
    guest.wait(60)


def under_slurm(w, cluster, script):
    def submit(name, *each, env=GPUS):
        r = cluster.command(PROGRAM, "submit", script, "--dir", w / name,
                            sites(*({"via": "slurm", **site} for site in each)), **env)
        wait_for(lambda: not cluster.command("squeue", "-h", "-n", "script").stdout, 120, 0.5)
        return r.stderr + "".join(f.read_text() for f in (w / name).glob("slurm/*.out"))

    def expect(title, name, wanted, *each):
        said = submit(name, *each)
        test(f"Slurm: {title}", report(w / name).get("status") == "completed"
             and places(w / name) == wanted, f"{said}\n{places(w / name)}")

    # Another job holds GPU 0 of both nodes.
    cluster.command("sbatch", "-N2", "--gres=gpu:1", "-o", "/dev/null", "--wrap", "sleep 900")
    wait_for(lambda: cluster.command("squeue", "-h", "-t", "R").stdout, every=0.3)
    pair = ["cuda:0 1,2", "cuda:0 2,1"]
    expect("ranks of two nodes get the GPUs of their job", "nodes", pair * 2,
           {"nodes": 2, "ranks": 4, "gpus": 2})
    expect("a site that requests none sees none, beside a site with an option", "parts",
           [*pair, "cpu"], {"ranks": 2, "slurm": {"gpus-per-node": 2}}, {})
    said = submit("driver", {"gpus": 1}, env={**GPUS, "FAKE_CUDA_GPUS": "0"})
    test("Slurm: the job's output names a node whose driver has no GPU",
         "host n1 has no usable GPU" in said, said)


def slurm(w, script):
    if why := slurm_cluster.why_not():
        skip("Slurm", why)
        return
    cluster = slurm_cluster.Cluster(w / "cluster", ["n1", "n2"],
                                    {"gpu": (["n1", "n2"], "Default=YES")}, gpus=4)
    try:
        wait_for(lambda: cluster.idle_nodes() == 2, every=0.3)
        under_slurm(w, cluster, script)
    finally:
        cluster.stop()


def main():
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    os.environ.pop("VIADUCT_DEVICE", None)
    with workspace() as name:
        w = Path(name)
        job, script = write_job(w), script_job(w)
        without_gpus(w, job)
        if (FAKES / "libcuda.so.1").exists():
            with ThreadPoolExecutor(2) as pool:
                waiting = [pool.submit(each, w, script) for each in (slurm, joining)]
                commands(w, job)
                built_in(w, job)
                failures(w, job)
                launchers(w, script)
                for done in waiting:
                    done.result()
        else:
            skip("sites with GPUs", "the fake CUDA libraries are not built; they need nvcc")
    finish()


main()
