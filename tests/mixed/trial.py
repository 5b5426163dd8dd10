"""Runs a situation and the run that it must equal, and returns the broken invariants."""
import contextlib
import threading
from pathlib import Path

import harness
import invariants
from conductor import Conductor, under_torchrun
from history import History
from loop import forks
from stage import VARIABLES, Broken, Doubted, Stage

FRAMEWORKS = ("accelerate", "transformers.trainer", "lightning",
              "torch.distributed.algorithms.ddp_comm_hooks")


class Trials(contextlib.ExitStack):
    """Of one built `viaduct`. Several threads may call run()."""

    def __init__(self, program):
        super().__init__()
        self._program, self._sockets, self._lock = program, {}, threading.Lock()

    def _socket(self, it):
        """A fork costs by the size of its parent, so own loops have one without the frameworks."""
        modules = ("warm", *(() if it.framework == "own" else FRAMEWORKS), "warm_loop")
        with self._lock:
            if modules not in self._sockets:
                self._sockets[modules] = self.enter_context(forks.server(
                    *modules, **VARIABLES, PYTHONPATH=str(Path(__file__).resolve().parent)))
            return self._sockets[modules]

    def _stage(self, it, folder):
        return contextlib.closing(Stage(folder, self._program, self._socket(it)))

    def _play(self, it, folder):
        with self._stage(it, folder) as stage:
            conductor = Conductor(stage, it)
            conductor.play()
            return History(it, stage.log(), harness.report(conductor.dir),
                           harness.json_lines(conductor.dir / "metrics.jsonl"), stage.printed())

    def _oracle(self, it, folder):
        with self._stage(it, folder) as stage:
            return History(it.but(events=()), under_torchrun(stage, it))

    def run(self, it, folder, only=None):
        """{invariant: what was found}. only: no other invariant is worth a second run."""
        try:
            history = self._play(it, folder / "drawn")
            checks = {check.__name__: check(history) for check in invariants.OF_ONE_RUN}
            if invariants.must_equal_torchrun(it):
                if only in (None, "equals_torchrun"):
                    checks["equals_torchrun"] = invariants.equals(
                        history, self._oracle(it, folder / "torchrun"), invariants.rounding(it))
            elif invariants.must_equal_undisturbed(it) and only in (None, "equals_undisturbed"):
                checks["equals_undisturbed"] = invariants.equals(
                    history, self._play(it.but(events=()), folder / "undisturbed"), 0)
        except Doubted:
            return {}
        except Broken as broken:
            return dict([broken.args])
        return {name: text for name, found in checks.items() if (text := next(found, None))}
