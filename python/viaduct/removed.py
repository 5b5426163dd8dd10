"""Gives the upgrade steps to a script of the earlier interface, which existed up to 0.5.0."""
from __future__ import annotations

import functools
from typing import Any, Callable, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])
_GO_ON = ("To continue a stored run, give its directory to `viaduct run SPEC --from`. "
          "CHANGELOG.md has all steps.")
CALL = ("viaduct.join(model, optimizer, samples) no longer exists. In the spec, replace `train` "
        'with `parallel: script`. Call viaduct.join(model, state={"optimizer": optimizer}), loop '
        f"over run.epochs(N), and call run.average() after backward(). {_GO_ON}")
CALLBACK = ("viaduct.TrainerCallback no longer exists. In the spec, replace `train` with "
            "`parallel: script`. Remove the callback, and use viaduct.adapt(Trainer) in place of "
            f"Trainer. {_GO_ON}")


def refuses_earlier_call(join: Function) -> Function:
    @functools.wraps(join)
    def checked(*args: object, **options: object) -> Any:
        if len(args) > 1 or not options.keys().isdisjoint({"optimizer", "samples"}):
            raise TypeError(CALL)
        return join(*args, **options)

    return cast(Function, checked)
