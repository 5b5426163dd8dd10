"""What the parameter servers must know of the script's optimizer, and which optimizers they can be.

The script's object stays the owner of rates, decay and groups: they are read at every step(). Its
step() changes no weight here; the servers make the step that it would have made. (With local steps,
it does: local.py.)
"""
from __future__ import annotations

import inspect
import types
from typing import Any, Callable, Dict, List, NamedTuple, Optional

from .errors import OWN_LOOP

KINDS = {"SGD": 1, "Adam": 2, "AdamW": 3}      # enum viaduct_optimizer
WAY_OUT = ("The parameter servers run torch.optim.AdamW, Adam and SGD. Any other optimizer can "
           "train with local steps: viaduct.join(..., every=50).")


class Rules(NamedTuple):
    """What cannot change during a run."""

    kind: int
    nesterov: bool
    momentum: bool


class Settings(NamedTuple):
    """One parameter group in one step; beta1 is SGD's momentum."""

    lr: float
    weight_decay: float
    beta1: float
    beta2: float
    eps: float


def layers(optimizer: Any) -> List[Any]:
    """The wrappers that other libraries put around an optimizer (Accelerate's), and then itself."""
    inner = getattr(optimizer, "optimizer", None)
    wraps = hasattr(type(optimizer), "step") and hasattr(inner, "param_groups")
    return [optimizer, *(layers(inner) if wraps else [])]


def unwrap(optimizer: Any) -> Any:
    return layers(optimizer)[-1]


def _base(optimizer: Any) -> str:
    """Name of the torch optimizer whose step() this is."""
    step = inspect.unwrap(type(optimizer).step)
    for base in type(optimizer).__mro__:
        if base.__module__.startswith("torch.optim.") and base.__name__ in KINDS:
            if inspect.unwrap(base.step) is step:
                return base.__name__
            break
    raise ValueError(f"viaduct.join: {type(optimizer).__name__} is not an optimizer that the "
                     f"parameter servers can run. {WAY_OUT}")


def _same(groups: List[Dict[str, Any]], key: str, name: str) -> Any:
    values = {bool(g.get(key, False)) for g in groups}
    if len(values) > 1:
        raise ValueError(f"viaduct.join: {name} has groups with {key}=True and others with "
                         f"{key}=False; the parameter servers need one value for all groups.")
    return values.pop()


def check_kind(optimizer: Any) -> None:
    """One optimizer, with parameter groups as torch's have them."""
    if isinstance(optimizer, (list, tuple, dict)):
        raise ValueError("viaduct.join takes one optimizer. Join those of one kind as groups: "
                         "torch.optim.AdamW([{'params': a}, {'params': b, 'lr': 1e-4}]). "
                         f"{OWN_LOOP}")
    if not hasattr(optimizer, "param_groups"):
        raise TypeError("viaduct.join(model, optimizer, samples=len(data)): the second argument is "
                        f"a {type(optimizer).__name__}, not a torch.optim optimizer.")


def rules_of(optimizer: Any) -> Rules:
    """Raises ValueError with the reason and the way out where servers would step differently."""
    check_kind(optimizer)
    name, groups = _base(optimizer), optimizer.param_groups
    for key, meaning in (("amsgrad", "amsgrad=True"), ("maximize", "maximize=True"),
                         ("dampening", "dampening"), ("differentiable", "differentiable=True")):
        if any(g.get(key) for g in groups):
            raise ValueError(f"viaduct.join: {name} with {meaning} is not supported. {WAY_OUT}")
    if name == "SGD":
        return Rules(KINDS[name], _same(groups, "nesterov", name),
                     any(g["momentum"] != 0 for g in groups))
    decoupled = (_same(groups, "decoupled_weight_decay", name)
                 if any("decoupled_weight_decay" in g for g in groups) else name == "AdamW")
    return Rules(KINDS["AdamW" if decoupled else "Adam"], False, False)


def settings_of(groups: List[Dict[str, Any]]) -> List[Settings]:
    """The groups' present settings; a rate may be a tensor."""
    return [Settings(float(g["lr"]), float(g["weight_decay"]),
                     *(map(float, g["betas"]) if "betas" in g else (float(g["momentum"]), 0.0)),
                     float(g.get("eps", 0.0))) for g in groups]


def difference(a: List[Settings], b: List[Settings]) -> Optional[str]:
    """The first setting in which two micro-batches of one step differ, or None."""
    for group, (x, y) in enumerate(zip(a, b)):
        for field, u, v in zip(Settings._fields, x, y):
            if u != v:
                return f"{field} of parameter group {group} is {u:g} and then {v:g}"
    return None


def take_over(given: Any, take_gradient: Callable[[], None]) -> Callable[[], None]:
    """step() of the script's optimizer hands the gradient over from now on; its hooks still run.

    Returns what gives the optimizer its own step() back.
    """
    optimizer = unwrap(given)
    before = {name: optimizer.__dict__.get(name) for name in ("step", "_step_supports_amp_scaling")}

    def step(self: Any, closure: Optional[Callable[[], Any]] = None) -> Any:
        loss = closure() if closure else None
        for hook in list(getattr(self, "_optimizer_step_pre_hooks", {}).values()):
            hook(self, (), {})
        take_gradient()
        self._opt_called = True         # schedulers ask whether step() came before theirs
        for hook in list(getattr(self, "_optimizer_step_post_hooks", {}).values()):
            hook(self, (), {})
        return loss

    def give_back() -> None:
        for name, value in before.items():
            optimizer.__dict__.pop(name, None)
            if value is not None:
                optimizer.__dict__[name] = value

    step._wrapped_by_lr_sched = True        # type: ignore[attr-defined]
    optimizer.step = types.MethodType(step, optimizer)
    # GradScaler then calls step() even for an infinite gradient, which all ranks must hear of.
    optimizer._step_supports_amp_scaling = True
    if given is not optimizer and getattr(given, "scaler", None) and hasattr(given, "__setstate__"):
        given.__setstate__({})              # Accelerate's wrapper keeps step() beside the optimizer
    return give_back
