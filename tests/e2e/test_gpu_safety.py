"""Runs on fake GPUs that compute wrongly, hang, crash and take memory. Each ends with the weights
of a healthy run and tells the user why it is slower, or it ends with a clear error."""
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import harness
import pytest
from harness import ROOT, complete, driver, environment, events, one_site, report, run, viaduct

sys.path.append(str(ROOT / "tests/gpu"))
from job import all_logs, sites, write_job

FAKES = ROOT / "build/release/fake"
# Other tests look for races in the kernels.
GPUS = {"VIADUCT_CUDA_LIBRARIES": str(FAKES), "FAKE_CUDA_RACES": "0", "FAKE_CUDA_GPUS": "2",
        "VIADUCT_PLUGINS": str(FAKES.parent / "plugins")}
TRAIN = {"steps": 6, "batch": 32, "lanes": 4, "seed": 7,
         "optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0.9}}
ON_HOST, ON_CPU = "sums in host memory", "trains on CPUs"


@pytest.fixture(scope="module")
def work():
    driver("gpu_trainer")
    assert (FAKES / "libnccl.so.2").exists(), "the fakes need nvcc and nccl.h"
    with pytest.MonkeyPatch.context() as patch, harness.workspace() as folder:
        for name in ("CUDA_VISIBLE_DEVICES", "VIADUCT_DEVICE", "NCCL_SOCKET_IFNAME"):
            patch.delenv(name, raising=False)
        yield Path(folder)


class Outcome:
    def __init__(self, job, *args, folder=None, **env):
        self.folder = folder or Path(tempfile.mkdtemp(dir=job.parent)) / "run"
        self.result = run(job, self.folder, *args, timeout=300, **{**GPUS, **env})
        self.weights = report(self.folder).get("weights_sha256")

    def completed(self, weights, deaths, *told):
        """The terminal and the report have each text of `told`, and without any, no such notice."""
        assert not complete(self.folder, self.result, weights)
        assert len(events(self.folder, "dead")) == deaths, harness.logs(self.folder)
        notices = " ".join(notice["text"] for notice in report(self.folder).get("notices", [])
                           if notice["kind"] == "gpu_fallback")
        assert bool(notices) == bool(told), notices
        for text in told:
            assert text in notices and text in self.result.stderr, self.result.stderr
        return self

    def failed(self, *told):
        assert self.result.returncode == 3 and report(self.folder)["status"] == "failed"
        for text in told:
            assert text in self.result.stderr, self.result.stderr


# ---- a trainer in C ----
@pytest.fixture(scope="module")
def trainer(work):
    job = work / "trainer.yaml"
    job.write_text(json.dumps({"viaduct": "v1", "name": "trainer", "train": TRAIN, "export": None,
                               "worker": {"program": str(driver("gpu_trainer"))},
                               "sites": one_site(2)}))

    def train(*args, devices="01", **env):
        return Outcome(job, *args, VIADUCT_DEVICE="cpu", TRAINER_DEVICES=devices, **env)
    train.weights = train(devices="cc").completed(None, 0).weights
    return train


def test_a_healthy_run_leaves_no_mark(trainer):
    done = trainer().completed(trainer.weights, 0)
    assert "2 ranks sum over nccl" in all_logs(done.folder)
    assert not list(done.folder.glob("state/*-failures-*"))


# NCCL's groups 1 and 2 are the trial. Those from 3 on belong to steps.
@pytest.mark.parametrize(("fault", "deaths", "told"), [
    ("zeros:send:1:1", 0, "wrong data in the test of sends"),
    ("zeros:broadcast:1:1", 0, "wrong data in the test of broadcasts"),
    ("flip:send:0:1:20000", 0, "wrong data in the test of sends"),
    ("zeros:send:1:3", 1, "other data than the GPUs had sent"),
    ("flip:send:0:9", 1, "other data than the GPUs had sent"),
    ("stale:broadcast:1:7", 1, "other data than the GPUs had sent"),
    ("stray:broadcast:0:3", 1, "different weights on their GPUs")])
def test_nccl_delivers_wrong_data(trainer, fault, deaths, told):
    trainer(FAKE_NCCL_WRONG=fault).completed(trainer.weights, deaths, ON_HOST, told)


@pytest.mark.parametrize(("fault", "deaths", "told"), [
    ("zeros:reduce:1:1", 0, "wrong data in the test of sums"),
    ("zeros:reduce:1:4", 1, "other data than the GPUs had sent")])
def test_nccl_adds_wrongly(trainer, fault, deaths, told):
    """Two ranks have only one order of sums."""
    trainer("train.deterministic=false", FAKE_NCCL_WRONG=fault).completed(
        trainer.weights, deaths, told)


@pytest.mark.parametrize("group", [0, 4, 13])
def test_nccl_crashes_at_each_start(trainer, group):
    trainer("checkpoint.ram_every=100", FAKE_NCCL_FAULT=f"crash:1:{group}").completed(
        trainer.weights, 2, ON_HOST, "state/*-failures-onprem*")


def test_a_stalled_trial_names_the_links_and_counts(trainer):
    done = trainer(FAKE_NCCL_FAULT="stall:1:1", VIADUCT_NCCL_TIMEOUT="5").completed(
        trainer.weights, 0, "NCCL_P2P_DISABLE=1", "IOMMU")
    assert (done.folder / "state/nccl-failures-onprem").stat().st_size == 1


def test_an_abort_that_hangs_costs_one_restart(trainer):
    trainer(FAKE_NCCL_FAULT="stall:1:1", FAKE_NCCL_ABORT_MS="600000",
            VIADUCT_NCCL_TIMEOUT="5").completed(trainer.weights, 1, "NCCL cannot be stopped")


def test_nccl_without_deadlines_is_refused(trainer):
    trainer(NCCL_COMM_BLOCKING="1").completed(trainer.weights, 0, "NCCL_COMM_BLOCKING=1")


def test_nccl_takes_memory(trainer):
    """32 channels would take all 16 MB."""
    trainer(FAKE_CUDA_MEMORY_MB="16", FAKE_NCCL_CHANNEL_KB="512").completed(trainer.weights, 0)
    trainer(FAKE_CUDA_MEMORY_MB="16", FAKE_NCCL_CHANNEL_KB="1024").completed(
        trainer.weights, 0, ON_HOST, "out of memory")


def test_a_fallback_frees_the_memory_of_nccl(trainer):
    trainer(FAKE_CUDA_MEMORY_MB="16", FAKE_NCCL_CHANNEL_KB="512", TRAINER_RESERVE=str(9 << 20),
            TRAINER_ACTIVATIONS=str(9 << 20)).completed(trainer.weights, 0, "for its activations")


def test_another_nccl_in_the_process(trainer, work):
    (work / "other").mkdir()
    other = shutil.copy(FAKES / "libnccl.so.2", work / "other")
    preload = f"worker.env={{LD_PRELOAD: '{FAKES}/libcuda.so.1:{other}'}}"
    trainer(preload).completed(trainer.weights, 0)
    trainer(preload, VIADUCT_CUDA_LIBRARIES="", FAKE_NCCL_VERSION="22606").completed(
        trainer.weights, 0, other, "upgrade PyTorch")


@pytest.mark.parametrize(("fault", "deaths", "told"), [
    ("path_optimize:flip2:1:1", 0, "cuda:1 differs from the CPU in the test of optimizers"),
    ("path_lane_sum:short:0:1", 0, "in the test of sums of lanes"),
    ("path_lane_sum:fault:0:1", 2, "CUDA error 700"),
    ("path_square_sums:crash:1:2", 2, "failed soon after they started"),
    ("path_encode:hang:1:1", 2, "did not finish the test of codecs")])
def test_a_kernel_fails(trainer, fault, deaths, told):
    limit = {"VIADUCT_GPU_PROOF_TIMEOUT": "6"} if "hang" in fault else {}
    done = trainer(FAKE_CUDA_WRONG=fault, **limit)
    done.completed(trainer.weights, deaths, ON_HOST)
    assert told in done.result.stderr + all_logs(done.folder)


def test_wrong_copies_end_the_run(trainer):
    trainer(FAKE_CUDA_WRONG="to-host:flip:1:1").failed("cuda:1 differs from the CPU", "host memory")


def test_a_gpu_that_goes_bad_ends_the_run(trainer):
    bad = trainer(FAKE_CUDA_WRONG="path_optimize:skip:1:6")
    bad.failed("steps after step 0 may be wrong")
    trainer("--resume", folder=bad.folder)
    assert "gpu_went_bad" in [notice["kind"] for notice in report(bad.folder)["notices"]]


def test_distrust_ends_although_the_run_is_resumed_often(trainer):
    first = trainer("train.steps=4", FAKE_NCCL_FAULT="crash:1:0")
    folder = first.completed(None, 2, ON_HOST).folder
    for steps, minutes in (8, 40), (12, 30):
        assert "over nccl" not in all_logs(folder)
        for mark in folder.glob("state/gpu-failures-*"):
            os.utime(mark, (0, mark.stat().st_mtime - 60 * minutes))
        resumed = trainer(f"train.steps={steps}", "--resume", folder=folder)
        assert not complete(folder, resumed.result)
    assert "over nccl" in all_logs(folder)


def test_a_codec_that_goes_bad_ends_the_run(trainer):
    trainer(sites({}, {}), "sync.between.codec=int8", devices="0",
            FAKE_CUDA_WRONG="path_encode:skip:0:4").failed("may be wrong", "test of codecs")


def test_nccl_crashes_in_an_mpi_job(trainer):
    trainer(sites({"via": "mpirun", "ranks": 2}), FAKE_NCCL_FAULT="crash:1:2",
            OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1",
            OMPI_MCA_rmaps_base_oversubscribe="1", OMPI_MCA_btl="self,vader").completed(
        trainer.weights, 2, ON_HOST)


# ---- the built-in models ----
@pytest.fixture(scope="module")
def built_in(work):
    job = write_job(work, "cnn")

    def train(*args, gpus="auto", **env):
        return Outcome(job, sites({"gpus": gpus}), "train.steps=4", *args, **env)
    train.on_cpu, train.on_gpu = (train(gpus=gpus).completed(None, 0).weights for gpus in (0, 1))
    assert train.on_cpu != train.on_gpu
    return train


@pytest.mark.parametrize(("fault", "deaths", "told"), [
    ("matmul:skip:0:1", 0, "differs from the CPU"),
    ("layer_conv_dw:skip:0:1", 0, "differs from the CPU in the gradient of"),
    ("to-device:flip:0:1", 0, "test of copies"),
    ("convolution:crash:0:1", 3, "failed soon after they started"),
    ("matmul-call:fault:0:1", 3, "CUDA error 700")])
def test_a_model_steps_down_to_the_cpu(built_in, fault, deaths, told):
    built_in(FAKE_CUDA_WRONG=fault).completed(built_in.on_cpu, deaths, ON_CPU, told)


def test_a_gpu_without_a_context(built_in):
    built_in(FAKE_CUDA_FAIL="cuDevicePrimaryCtxRetain:1:46").completed(
        built_in.on_cpu, 3, ON_CPU, "exclusive mode")


@pytest.mark.parametrize(("how", "deaths", "told"), [("skip", 0, "CUDA graphs are off"),
                                                     ("crash", 2, ON_HOST)])
def test_graphs_fail(built_in, how, deaths, told):
    built_in(FAKE_CUDA_WRONG=f"graph:{how}:0:1").completed(built_in.on_gpu, deaths, told)


def test_a_wrong_kernel_leaves_the_model_on_the_gpu(built_in):
    built_in(FAKE_CUDA_WRONG="path_lane_sum:skip:0:1").completed(built_in.on_gpu, 0, ON_HOST)


def test_local_steps_with_a_wrong_kernel(built_in):
    local = "sync.between={mode: local, every: 2, growth: 0}"
    wanted = built_in(local, gpus=0).completed(None, 0).weights
    built_in(local, FAKE_CUDA_WRONG="path_convert:flip2:0:1").completed(wanted, 0, ON_CPU)


def test_one_of_sixteen_ranks_receives_wrong_data(work):
    job, args = write_job(work), ("train.steps=3", "train.lanes=16")
    wanted = Outcome(job, sites({"gpus": 1}), *args).completed(None, 0).weights
    Outcome(job, sites({"ranks": 16}), *args, FAKE_CUDA_GPUS="16",
            FAKE_NCCL_WRONG="flip:broadcast:11:4").completed(wanted, 1, "other data")


def test_a_required_gpu_is_not_replaced(built_in):
    built_in(gpus=1, FAKE_CUDA_WRONG="matmul:skip:0:1").failed("differs from the CPU", "`gpus: 0`")


def test_a_library_that_goes_bad_ends_the_run(built_in):
    built_in(FAKE_CUDA_WRONG="matmul:skip:0:40").failed("may be wrong")


# ---- the commands ----
def doctor(*words, **env):
    result = viaduct("doctor", *words, "--json", env=environment(**{**GPUS, **env}), timeout=600)
    found = {check["name"]: check for check in json.loads(result.stdout)["checks"]}
    return result.returncode, found


def test_doctor_passes_healthy_gpus(work):
    code, found = doctor()
    assert code == 0 and str(FAKES / "libnccl.so.2") in found["NCCL"]["found"]
    assert [found[f"GPU {name}"]["state"] for name in ("kernels", "models", "links")] == ["ok"] * 3


@pytest.mark.parametrize(("env", "told"), [
    ({"FAKE_CUDA_WRONG": "path_decode:skip:1:1", "FAKE_NCCL_FAULT": "crash:0:1"},
     {"GPU kernels": "cuda:1 differs", "GPU links": "cuda:0 crashed"}),
    ({"FAKE_CUDA_WRONG": "convolution:skip:0:1", "FAKE_NCCL_WRONG": "shift:reduce:1:1"},
     {"GPU models": "cuda:0 differs", "GPU links": "test of sums"})])
def test_doctor_finds_faults(work, env, told):
    code, found = doctor(**env)
    failed = {name: check["found"] for name, check in found.items() if check["state"] == "failed"}
    assert code == 1 and failed.keys() == told.keys(), failed
    assert all(text in failed[name] for name, text in told.items()), failed


def test_doctor_tests_only_gpus_that_the_spec_uses(work):
    job, wrong = ROOT / "jobs/examples/local.yaml", {"FAKE_CUDA_WRONG": "path_decode:skip:1:1"}
    code, found = doctor(job, "sites=[{name: a, ranks: 2, gpus: 2}]", **wrong)
    assert (code, found["GPUs"]["state"], found["GPU kernels"]["state"]) == (1, "ok", "failed")
    code, found = doctor(job, "sites=[{name: a, gpus: 0}]", **wrong)
    assert code == 0 and "GPUs" not in found


def test_plan_counts_nccl_and_the_sums(work):
    def sums_bytes(job, ranks):
        result = viaduct("plan", job, sites({"via": "slurm", "gpus": ranks, "ranks": ranks}),
                         "train.lanes=8", "--json", env=environment(CUDA_VISIBLE_DEVICES=""))
        return json.loads(result.stdout)["sites"][0]["gpus"]["sums_bytes"]
    job = write_job(work)
    assert [sums_bytes(job, ranks) for ranks in (1, 8)] == [0, 7 * 16 * (12 << 20)]
