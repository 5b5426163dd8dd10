"""The spare process, which imports PyTorch once and forks the ranks.

docs/design/process-group.md lists how a fork differs from a fresh interpreter. Rejected:

- One spare for several runs. Its forks would have the wrong cgroup, limits and namespaces.
- Importing any library ahead. A library may store its process id or a random name when it is
  imported, and no check can see that. `LIBRARIES` in `spare/script.py` and `TESTED` in
  `spare/replay.py` list the tested ones.
- A waiting interpreter for each worker. Workers would not share its memory, and each restart would
  import PyTorch again beside the training.
- `multiprocessing`'s fork server. Its processes are not children of the agent, and it checks
  nothing about the modules that it loads.
"""


def main(*limit: int) -> None:
    """What run/agent/spare.c calls. Each rank imports this package, but needs only guard.py."""
    from .server import main as serve

    serve(*limit)
