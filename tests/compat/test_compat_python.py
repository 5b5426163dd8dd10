"""The documented Python names of the newest release are still there, with their arguments."""
import inspect
import json
import subprocess

from loop import forks
from releases import FRAMEWORKS, NEWEST, TODAY, release

# Prints the parameters of each public function and method, wherever its module is. The changelog
# has the upgrade steps for TrainerCallback, and for the arguments of join that are not given here.
PUBLIC_NAMES = """
import inspect, json, torch, viaduct
offered = {name: getattr(viaduct, name) for name in viaduct.__all__
           if name not in ("TrainerCallback", "join")}
run = viaduct.join(model=torch.nn.Linear(1, 1), state={}, data_mesh=None, broadcast_buffers=None)
offered.update(run=run, loader=run.loader([1, 2]))
for owner, value in list(offered.items()):
    offered.update({f"{owner}.{name}": inspect.getattr_static(value, name) for name in dir(value)
                    if name[0] != "_" or name == "__init__" and owner in ("Shards", "Sources")})
print(json.dumps({name: [[p.name, p.kind, p.default is not p.empty or "VAR" in p.kind.name]
                         for p in inspect.signature(value).parameters.values()]
                  if inspect.isfunction(value) else [] for name, value in offered.items()}))
"""


def public_names(build):
    with forks.python(*FRAMEWORKS) as python:
        return json.loads(subprocess.check_output(
            [python, "-c", PUBLIC_NAMES],
            env={**build.environment(), "PYTHONPATH": str(build.tree / "python")}))


def test_the_public_names_stay(frameworks):
    old, new = public_names(release(NEWEST)), public_names(TODAY)
    assert {"Run.average", "loader.enumerate", "Accelerator.epochs", "Shards.__init__"} <= set(old)
    assert set(old) - set(new) == set()
    for key, was in old.items():
        positional = [p for p in was if p[1] <= inspect.Parameter.POSITIONAL_OR_KEYWORD]
        assert [p[0] for p in new[key][:len(positional)]] == [p[0] for p in positional], key
        assert {p[0] for p in was} <= {p[0] for p in new[key]}, key
        assert all(p[2] or p in was for p in new[key]), key
