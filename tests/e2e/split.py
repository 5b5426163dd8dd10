"""A C program whose ranks hold one model together (split_trainer.c), in host memory and over the
fake NCCL. Prints TAP."""
import json
import tempfile
from pathlib import Path

from harness import (ROOT, complete, driver, finish, logs, one_site, report, run, skip, test,
                     two_sites, workspace)

FAKES = ROOT / "build/release/fake"
INT4 = "sync.between.codec=int4"


def train(sites, together, *keys, **env):
    folder = Path(tempfile.mkdtemp(dir=work))
    (folder / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "split", "worker": {"program": str(driver("split_trainer"))},
        "sites": sites, "parallel": {"tensor": together}, "export": None,
        "coordinator": {"listen": "127.0.0.1:0"}, "train": {"steps": 5, "batch": 16, "lanes": 4}}))
    env.setdefault("TRAINER_RANKS", str(together))
    return folder / "run", run(folder / "job.yaml", folder / "run", *keys, **env)


def weights(sites, *keys):
    return report(train(sites, 1, *keys)[0]).get("weights_sha256", "none")


def same(title, wanted, logged, *arguments, **env):
    directory, result = train(*arguments, **env)
    wrong = complete(directory, result, wanted)
    said = (directory / "log/worker-onprem-1.jsonl").read_text()
    test(f"{title}: the weights of whole models", not wrong and logged in said, wrong + said)


def refused(title, text, **env):
    directory, result = train(one_site(2), 2, **env)
    test(f"{title} is refused", result.returncode == 3 and text in logs(directory), logs(directory))


with workspace() as work:
    same("two models of two ranks", weights(one_site(1)), "over shm", one_site(4), 2)
    if (FAKES / "libnccl.so.2").exists():
        same("fake NCCL, and int4 between two sites", weights(two_sites(1, 1), INT4), "over nccl",
             two_sites(2, 2), 2, INT4, TRAINER_DEVICE="cuda:0", VIADUCT_CUDA_LIBRARIES=str(FAKES),
             VIADUCT_PLUGINS=str(FAKES.parent / "plugins"))
    else:
        skip("a split model over NCCL", "no nvcc, or no nccl.h")
    refused("a part that nobody gives", "they give 0 of 150000", TRAINER_MISTAKE="gives")
    refused("a part at a wrong place", "tensor 'matrix' exactly once", TRAINER_MISTAKE="first")
    refused("a put without parts", "needs viaduct_config.part", TRAINER_MISTAKE="part")
    refused("a number of ranks that the spec does not have", "model_ranks is 1", TRAINER_RANKS="1")
finish()
