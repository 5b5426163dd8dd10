"""Versions that Triton cannot load, that are slow, or that hang, while 32 clients ask."""
import signal

import harness
from serve_rig import Load, Served, ended
from test_serve_triton import BODY, INFER, checker, fault, models, top  # noqa: F401


def test_no_request_fails(top, models, workspace):  # noqa: F811
    rollout = ("rollout", "small", 2, "--share", 50, "--watch", 600)
    with Served(models, workspace / "work") as served, Load(
            served, INFER, BODY, checker(models)) as load:
        fault(top, 2, "unloadable")
        assert "the champion is version 1 again" in models("promote", "small", 2, code=3).stderr

        fault(top, 2, "slow")
        assert "p50 " in models(*rollout, code=3).stderr

        # A canary that hangs keeps its requests until it is gone. Then the champion answers them.
        fault(top, 2, "")
        harness.wait_for(lambda: not list(served.work.glob("*/viaduct-v2-*")), 300)
        process = models.start(*rollout, "--max-slowdown", 1e6)
        served.status_when(lambda status: status["share"])
        served.signal_server(f"--model-repository={next(served.work.glob('*/viaduct-v2-*'))}",
                             signal.SIGSTOP)
        assert "no answer" in ended(process, 3)
        load.all_get(1)
    assert models.champion() == 1
