"""Starts lightning_job.py and compares its results."""
import own_runs
import torch

JOB = own_runs.HERE / "lightning_job.py"
RANKS = (2, 1)
MODULES = "lightning.pytorch", "torch.distributed.checkpoint", "warm_loop"


def spec_of(folder, case, *args, faults=(), ranks=RANKS, **top):
    return own_runs.write_spec(folder, JOB, folder, case, "--faults", ",".join(faults), *args,
                               ranks=ranks, **top)


def results(folder, case):
    return [torch.load(path) for path in sorted(folder.glob(f"{case}-?.pt"))]


def oracle(folder, *cases, ranks=3):
    """By case, the result of rank 0 under torchrun with Lightning's DDP."""
    own_runs.torchrun(ranks, JOB, folder, *cases, "--oracle", preloaded=MODULES)
    return {case: results(folder, case)[0] for case in cases}


def trained(folder, case, *args, faults=(), **top):
    """The report and each rank's result of a run in which all faults happen."""
    report = own_runs.completed(spec_of(folder, case, *args, faults=faults, **top))
    assert [fault for i, fault in enumerate(faults) if not (folder / f"fault-{i}").exists()] == []
    return report, results(folder, case)


def assert_near(found, wanted, tolerance=1e-5, ranks=3):
    torch.testing.assert_close(found, [wanted] * ranks, rtol=0, atol=tolerance)
